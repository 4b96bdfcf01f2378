"""Fault-tolerant all-reduce, based on MPI's User-Level Failure Mitigation (ULFM) or, without ULFM, on a quorum.

A rank that detects a failure revokes the communicator and all communicators derived from it. After an agreement, the
surviving ranks shrink the communicator, restore their inputs from copies and repeat the all-reduce. All survivors
therefore get the same result, never a mixture of two attempts.

W. Bland et al., "Post-failure recovery of MPI communication capability", IJHPCA 27(3), 2013.
"""

from __future__ import annotations

from typing import Self

from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.collectives.call import calls
from hpcdist.collectives.plan.plan import Plan
from hpcdist.errors import ArgumentError
from hpcdist.faults.quorum_group import QuorumGroup
from hpcdist.faults.retry import FaultTolerantGroup
from hpcdist.launch.supervisor import is_supervised
from hpcdist.mpi.failures import has_lost, is_failure, revoke, survives
from hpcdist.mpi.world import guard
from hpcdist.util import watchdog


class Resilient(FaultTolerantGroup):
    """A group of ranks whose all-reduces continue on the surviving ranks after a rank fails.

    The constructor is collective over `comm`, and the methods are collective over the surviving ranks. Start the job
    with `hpcdist run --survive`. If the MPI library lacks ULFM, the constructor returns a `QuorumGroup`, which has the
    same interface and counts as a `Resilient`. That group needs two surviving ranks, and tolerates one failure at a
    time, or two with five or more ranks. Beyond that, the survivors raise `TimeoutError`.

    Example:
        world = hpcdist.Resilient(MPI.COMM_WORLD)
        allreduce = world.plan(x, algorithm="ring")
        allreduce()  # x is now the sum over world.ranks

    Args:
        comm: All ranks of the group.

    Raises:
        ArgumentError: The job was started in a way that aborts it when a rank fails.

    Attributes:
        comm: Communicator of the surviving ranks. Without ULFM, the first access after a failure is collective.
        ranks: The surviving ranks, by their numbers in the original communicator.
    """

    def __new__(cls, comm: MPI.Intracomm) -> Self:
        """Create a group that detects failures through MPI's ULFM extension if it is enabled, or else by heartbeats."""
        guard(comm)
        if survives():
            return super().__new__(cls)
        if not is_supervised():
            raise ArgumentError(
                "Resilient needs a job that survives rank failures, but this job would abort on the first one; "
                "start it with hpcdist run --survive or mpirun --with-ft ulfm"
            )
        return QuorumGroup(comm)  # type: ignore[return-value]

    def __init__(self, comm: MPI.Intracomm) -> None:
        self.comm = comm.Dup()
        self.comm.Set_errhandler(MPI.ERRORS_RETURN)
        self.ranks = list(range(comm.size))

    def bind(self, buffer: NDArray, op: str, algorithm: str) -> Plan:
        """Plan an in-place all-reduce over the surviving ranks, without retry."""
        return calls.plan(self.comm, buffer, op=op, algorithm=algorithm)

    def agree(self, done: bool) -> bool:
        """Vote on whether an operation completed: return True if all ranks pass `done=True` and none has failed."""
        try:
            with watchdog.waiting("this rank waits for the others to agree that an all-reduce completed"):
                return bool(self.comm.Agree(int(done)))
        except MPI.Exception as error:
            if not is_failure(error):
                raise
            return False

    def interrupt(self) -> None:
        """Revoke the communicator, which makes pending operations fail on all ranks."""
        revoke(self.comm)

    def is_loss(self, error: Exception) -> bool:
        """Return whether a rank failure caused `error`.

        After a failure, collectives in Open MPI 5.0.11 may return undefined data, which can cause an exception of any
        type.
        """
        return is_failure(error) or has_lost(self.comm)

    def shrink(self) -> None:
        """Replace `comm` with a communicator of the surviving ranks, and update `ranks`."""
        revoke(self.comm)
        before, self.comm = self.comm, MPI.Intracomm(self.comm.Shrink())
        self.comm.Set_errhandler(MPI.ERRORS_RETURN)
        survivors = MPI.Group.Translate_ranks(self.comm.group, list(range(self.comm.size)), before.group)
        self.ranks = [self.ranks[rank] for rank in survivors]


Resilient.register(QuorumGroup)
