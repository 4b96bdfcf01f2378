"""The simulated `MPI.Group`."""

from __future__ import annotations

from collections.abc import Sequence

from hpcdist.functions.simulated.handles import Handle, MpiError
from hpcdist.functions.simulated.requests import PROC_NULL, UNDEFINED
from hpcdist.functions.simulated.stubs import c_ints
from hpcdist.functions.simulated.world import current

IDENT, CONGRUENT, SIMILAR, UNEQUAL = range(4)


class Group(Handle):
    """See `MPI.Group`. Its target is a tuple of its ranks' numbers in the world."""

    @property
    def _members(self) -> tuple[int, ...]:
        if self._target is None:
            raise MpiError("MPI_ERR_GROUP: the group is GROUP_NULL, or has been freed")
        return self._target

    def _member(self, rank: int) -> int:
        if not 0 <= rank < self.size:
            raise MpiError(f"MPI_ERR_RANK: there is no rank {rank} among {self.size}")
        return self._members[rank]

    def _rank_of(self, member: int) -> int:
        return self._members.index(member) if member in self._members else UNDEFINED

    def Get_size(self) -> int:
        """See `MPI.Group.Get_size`."""
        return len(self._members)

    def Get_rank(self) -> int:
        """See `MPI.Group.Get_rank`."""
        return self._rank_of(current().number)

    size = property(Get_size)
    rank = property(Get_rank)

    def Incl(self, ranks: Sequence[int]) -> Group:
        """See `MPI.Group.Incl`."""
        members = tuple(map(self._member, c_ints(ranks)))
        if len({*members}) < len(members):
            raise MpiError(f"MPI_ERR_RANK: the ranks {ranks} are not distinct")
        return Group._of(members)

    def Excl(self, ranks: Sequence[int]) -> Group:
        """See `MPI.Group.Excl`."""
        return Group.Difference(self, Group.Incl(self, ranks))

    @staticmethod
    def Union(group1: Group, group2: Group) -> Group:
        """See `MPI.Group.Union`."""
        return Group._of(tuple(dict.fromkeys(group1._members + group2._members)))

    @staticmethod
    def Intersection(group1: Group, group2: Group) -> Group:
        """See `MPI.Group.Intersection`."""
        return Group._of(tuple(member for member in group1._members if member in group2._members))

    @staticmethod
    def Difference(group1: Group, group2: Group) -> Group:
        """See `MPI.Group.Difference`."""
        return Group._of(tuple(member for member in group1._members if member not in group2._members))

    def Translate_ranks(self, ranks: Sequence[int] | None = None, group: Group | None = None) -> list[int]:
        """See `MPI.Group.Translate_ranks`."""
        ranks = range(self.size) if ranks is None else c_ints(ranks)
        group = Group._of(tuple(range(len(current().world.ranks)))) if group is None else group
        return [rank if rank == PROC_NULL else group._rank_of(self._member(rank)) for rank in ranks]

    def Compare(self, group: Group) -> int:
        """See `MPI.Group.Compare`."""
        if self._members == group._members:
            return IDENT
        return SIMILAR if {*self._members} == {*group._members} else UNEQUAL

    def Free(self) -> None:
        """Make this `GROUP_NULL`, unless it is empty and so may be the predefined `GROUP_EMPTY`."""
        self._target = None if self._members else ()

    def free(self) -> None:
        """Call `Free` if that is allowed."""
        if self:
            self.Free()
