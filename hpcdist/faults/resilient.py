"""Sums that go on without ranks that die, by the User-Level Failure Mitigation (ULFM) of MPI, or by a quorum.

A rank that hears of a loss revokes the communicator, and all that were made from it; after an agreement, those that are
left make one of their own, take their inputs back from copies, and add again. So all survivors have the same sum, and
never a mixture.

W. Bland et al., "Post-failure recovery of MPI communication capability", IJHPCA 27(3), 2013.
"""

from __future__ import annotations

from typing import Self

from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.collectives import calls
from hpcdist.errors import ArgumentError
from hpcdist.faults.quorum_group import QuorumGroup
from hpcdist.faults.retry import Group
from hpcdist.mpi.failures import has_lost, is_failure, revoke, survives
from hpcdist.mpi.supervisor import is_supervised


class Resilient(Group):
    """Ranks of which some may die. All methods are collective among those that are left.

    Where the MPI has no ULFM, what is made is a `QuorumGroup`, which has no communicator.

    Args:
        comm: All ranks.

    Raises:
        ArgumentError: this job would end with the first rank that dies.

    Attributes:
        comm: Of those that are left.
    """

    def __new__(cls, comm: MPI.Intracomm) -> Self:
        """What this MPI allows."""
        if survives():
            return super().__new__(cls)
        if not is_supervised():
            raise ArgumentError(
                "this MPI ends a job that loses a rank; start it with: hpcdist run --survive, or mpirun --with-ft ulfm"
            )
        return QuorumGroup(comm)  # type: ignore[return-value]

    def __init__(self, comm: MPI.Intracomm) -> None:
        self.comm = comm.Dup()
        self.comm.Set_errhandler(MPI.ERRORS_RETURN)
        self.ranks = list(range(comm.size))

    def bind(self, buffer: NDArray, op: str, algorithm: str) -> calls.Plan:
        """An all-reduce in place, among those that are left."""
        return calls.plan(self.comm, buffer, op=op, algorithm=algorithm)

    def agree(self, done: bool) -> bool:
        """Whether it is done everywhere, and nobody was lost."""
        try:
            return bool(self.comm.Agree(int(done)))
        except MPI.Exception as error:
            if not is_failure(error):
                raise
            return False

    def interrupt(self) -> None:
        """Let all that is under way fail, on all ranks."""
        revoke(self.comm)

    def is_loss(self, error: Exception) -> bool:
        """Whether an error came of the loss of a rank.

        Collectives of Open MPI 5.0.11 may return rubbish then, so that it may be any error.
        """
        return is_failure(error) or has_lost(self.comm)

    def shrink(self) -> None:
        """Go on with those that are left."""
        revoke(self.comm)
        before, self.comm = self.comm, MPI.Intracomm(self.comm.Shrink())
        self.comm.Set_errhandler(MPI.ERRORS_RETURN)
        left = MPI.Group.Translate_ranks(self.comm.group, list(range(self.comm.size)), before.group)
        self.ranks = [self.ranks[rank] for rank in left]
