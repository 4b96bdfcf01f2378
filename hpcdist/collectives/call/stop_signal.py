"""`StopSignal`: let all ranks learn of a time limit in the same step."""

from __future__ import annotations

from array import array
from typing import Self

import numpy as np
from mpi4py import MPI

from hpcdist.collectives.call import calls
from hpcdist.util.child_processes import sheltering_workers
from hpcdist.util.stop_request import StopRequest


class StopSignal:
    """Turns SIGUSR1, SIGTERM and SIGINT, sent to any rank, into a request to stop. The constructor is collective.

    Create it in the main thread. The signals then no longer end the process, until `close` or the end of a `with`
    block. A SIGINT after an earlier signal raises KeyboardInterrupt. The workers that a PyTorch `DataLoader` starts
    meanwhile ignore these signals, so that they can serve the last step.

    Under your own job script, a signal that arrives before this object exists kills the rank.

    Example:
        stop = hpcdist.StopSignal(comm)
        for step in range(first, steps):
            ...
            if stop.received():
                store.save(step + 1, state, wait=True)
                sys.exit(hpcdist.STOPPED)

    Args:
        comm: The ranks that stop together.
    """

    _FLAGS = 0  # further numbers in each all-reduce

    def __init__(self, comm: MPI.Comm) -> None:
        self._requests = array("d", [0] * (1 + self._FLAGS))  # its items are cheaper to reach than NumPy's
        with StopRequest() as self._request:  # first, because a signal may arrive while this rank waits for the others
            self._request.enter_context(sheltering_workers())
            self._count_requests = calls.plan(comm, np.frombuffer(self._requests))
            self._handlers = self._request.pop_all()

    def received(self) -> bool:
        """Return whether any rank has received a signal so far. Collective: it all-reduces one number."""
        self._requests[0] = self._request.requested
        self._count_requests()
        return bool(self._requests[0])

    def close(self) -> None:
        """Restore the previous signal handlers. This does not communicate."""
        self._handlers.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *details: object) -> None:
        self.close()
