"""What a simulated communicator is and holds, apart from its messages and collectives."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from hpcdist.functions.simulated.requests import MpiError
from hpcdist.functions.simulated.stubs import Imitation
from hpcdist.functions.simulated.world import current

if TYPE_CHECKING:
    from hpcdist.functions.simulated.messages import Receive, Send

WORLD, SELF, GIVEN = "world", "self", "given"  # the communicators that each `World` has from its start


class Context:
    """The shared state of one communicator's ranks. `members` are their numbers in the world.

    Attributes:
        sends: The unmatched sends to each rank, oldest first.
        receives: The unmatched receives of each rank.
        meetings: The unfinished collectives, by their number.
        collectives: How many collectives each rank has started.
    """

    def __init__(self, members: Sequence[int]) -> None:
        self.members = members
        self.ranks = {member: rank for rank, member in enumerate(members)}
        self.sends: dict[int, list[Send]] = defaultdict(list)
        self.receives: dict[int, list[Receive]] = defaultdict(list)
        self.meetings: dict[int, Any] = {}
        self.collectives = [0] * len(members)


class Communicator(Imitation):
    """The local calls of `MPI.Comm`. It holds nothing of a rank or a `World`, unless one has created it."""

    def __init__(self, comm: Communicator | Context | str | None = None) -> None:
        self._origin: Context | str | None = comm._origin if isinstance(comm, Communicator) else comm

    def __bool__(self) -> bool:
        return self._origin is not None

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Communicator) and self._origin == other._origin

    def __hash__(self) -> int:
        return hash(self._origin)

    @property
    def _context(self) -> Context:
        if isinstance(self._origin, Context):
            return self._origin
        if self._origin is None:
            raise MpiError("MPI_ERR_COMM: the communicator is COMM_NULL, or has been freed")
        rank = current()
        key = rank.number if self._origin == SELF else self._origin
        if key not in rank.world.contexts:
            rank.world.contexts[key] = Context([rank.number] if self._origin == SELF else range(len(rank.world.ranks)))
        return rank.world.contexts[key]

    def Get_rank(self) -> int:
        """Return the calling rank."""
        return self._context.ranks[current().number]

    def Get_size(self) -> int:
        """Return the number of ranks."""
        return len(self._context.members)

    rank = property(Get_rank)
    size = property(Get_size)

    def Free(self) -> None:
        """Make this `COMM_NULL`."""
        if self._origin in (None, WORLD, SELF):
            raise MpiError("MPI_ERR_COMM: the communicator is predefined, or has been freed")
        self._origin = None

    def free(self) -> None:
        """Call `Free` if that is allowed."""
        if self._origin not in (None, WORLD, SELF):
            self.Free()
