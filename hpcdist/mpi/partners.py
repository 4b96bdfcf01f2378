"""Put the point-to-point messages of `hpcdist.explicit` under the watchdog, without a collective."""

from __future__ import annotations

from collections.abc import Hashable

from mpi4py import MPI

from hpcdist.mpi.comm_cache import CommCache, world_ranks_of
from hpcdist.mpi.out_of_band import OUT_OF_BAND
from hpcdist.mpi.world import guard
from hpcdist.util.watchdog import WATCHDOG, Need


class Partners:
    """The ranks of a communicator with which this one exchanges messages. The watchdog notices one that has left.

    Attributes:
        met: The ranks that have this rank's contact information.
        awaited: During a `Sendrecv`, its destination, its source and the size of the whole buffer. Otherwise None.
        completed: The number of such calls so far. The caller sets both, which costs less than a `with` block.
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        guard(comm)  # an exception on one rank then ends the job
        self._rank = comm.rank
        self._world_ranks = world_ranks_of(comm) if isinstance(comm, MPI.Intracomm) else ()
        self.met = {MPI.PROC_NULL}
        self.awaited: tuple[int, int, int] | None = None
        self.completed = 0

    def meet(self, comm: MPI.Intracomm, ranks: set[int], tag: int) -> None:
        """Exchange contact information with those of `ranks` that are new, in messages with `tag`."""
        strangers = ranks - self.met
        if self._world_ranks:
            WATCHDOG.watch(self)
            own = OUT_OF_BAND.peer_or_warning(MPI.COMM_WORLD.rank)
            OUT_OF_BAND.meet([own])
            sends = [comm.isend(own, stranger, tag) for stranger in strangers]
            OUT_OF_BAND.meet([comm.recv(None, stranger, tag) for stranger in strangers])
            MPI.Request.waitall(sends)
        self.met |= strangers

    def progress(self) -> Hashable | None:
        """See `Watched`."""
        return self.completed if self.awaited else None

    def need(self) -> Need | None:
        """See `Watchdog.watch`."""
        *ranks, nbytes = self.awaited or (0,)
        world_ranks = [self._world_ranks[rank] for rank in {*ranks} - {MPI.PROC_NULL}]
        return Need("explicit", world_ranks, nbytes, self.completed) if ranks else None

    def describe(self) -> str:
        """See `Watched`."""
        ranks = sorted({*(self.awaited or ())[:2]} - {MPI.PROC_NULL})
        return f"rank {self._rank} of {len(self._world_ranks)} waits in hpcdist.explicit for the ranks {ranks}"


_PARTNERS: CommCache[Partners] = CommCache()


def partners_of(comm: MPI.Intracomm) -> Partners:
    """Return the partners on `comm`. An object that only imitates a communicator is not watched."""
    if not isinstance(comm, MPI.Intracomm):
        return Partners(comm)  # type: ignore[unreachable]
    return _PARTNERS.lookup(comm) or _PARTNERS.store(comm, Partners(comm))
