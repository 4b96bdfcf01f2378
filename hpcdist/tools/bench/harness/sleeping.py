"""A communicator for the timer, for cases in which some ranks finish much earlier than others."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from mpi4py import MPI


class SleepingRanks:
    """Lets a rank that has finished a sample sleep, so that it takes no CPU time from the others."""

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm = comm

    def Barrier(self) -> None:
        """Start a sample on all ranks at once."""
        self._comm.Barrier()

    def allgather(self, value: Any, /) -> list[Any]:
        """Sleep until all ranks have arrived, and return each one's value."""
        from hpcdist.mpi.world import sleeping_barrier

        sleeping_barrier(self._comm)
        return self._comm.allgather(value)
