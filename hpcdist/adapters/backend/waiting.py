"""How a rank of a process group waits: backoff, timeouts, and noticing a rank that has left the group."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Hashable
from datetime import timedelta
from time import monotonic, sleep

import numpy as np
import torch.distributed as dist
from mpi4py import MPI

from hpcdist.mpi.out_of_band import OUT_OF_BAND
from hpcdist.util.backoff import GROWTH, NAP

FOREGROUND = 0.05  # seconds without progress before a thread sleeps if the program is blocked on it
BACKGROUND = 5e-4  # the same for a thread that competes with the program's computation
LONGEST_NAP = 1e-3  # seconds
SUSPECT_AFTER = 1.0  # seconds without progress before a rank checks whether its peer has left


def seconds_of(timeout: timedelta | None, default: float) -> float:
    """Return a PyTorch timeout in seconds, or `default` if it is unset, which PyTorch writes as zero or less."""
    return seconds if timeout and (seconds := timeout.total_seconds()) > 0 else default


class Wait:
    """Paces the polls of one operation, and ends it with an error if it makes no progress for `timeout` seconds.

    Args:
        timeout: Seconds, or infinity.
        awake: Seconds without progress before the thread sleeps between polls.
        describe: Returns what the operation is waiting for.
        obstacle: Returns the reason why the operation can never complete, or None.
    """

    def __init__(
        self, timeout: float, awake: float, describe: Callable[[], str], obstacle: Callable[[], str | None]
    ) -> None:
        self._timeout, self._awake, self._describe, self._obstacle = timeout, awake, describe, obstacle
        self._progress: Hashable = None
        self._since = monotonic()

    def rest(self, progress: Hashable = None) -> None:
        """Yield or sleep after a failed poll. `progress` changes whenever the operation advances.

        Raises:
            DistBackendError: If the timeout has passed, or the operation can never complete.
        """
        if progress != self._progress:
            self._progress, self._since = progress, monotonic()
            return
        waited = monotonic() - self._since
        if waited > SUSPECT_AFTER and (obstacle := self._obstacle()):
            raise dist.DistBackendError(f"hpcdist: {self._describe()}, but {obstacle}")
        if waited > self._timeout:
            raise timed_out(self._timeout, self._describe())
        if waited > self._awake:
            sleep(max(NAP, min(LONGEST_NAP, GROWTH * waited)))
        else:
            os.sched_yield()


def timed_out(seconds: float, what: str) -> Exception:
    """Return the error for a wait that lasted too long, with the watchdog's diagnosis if the watchdog is on."""
    diagnosis = f"; {OUT_OF_BAND.blame(False)}" if OUT_OF_BAND.known else ""
    error: Exception = dist.DistBackendError(f"hpcdist: Timed out after {seconds:g} s: {what}{diagnosis}")
    return error


class Departures:
    """Tells the next rank of a group when this rank leaves it, and after how many collectives.

    MPI does not notice a rank that exits normally, so its peers would otherwise wait for the whole timeout. One notice
    is enough, because the next rank either ends the job with its error or leaves as well.

    Attributes:
        previous: The rank whose departure this rank hears of.
    """

    def __init__(self, comm: MPI.Intracomm, tag: int) -> None:
        self._comm, self._tag, self.previous = comm, tag, (comm.rank - 1) % comm.size
        self._own, self._heard = np.zeros(1, np.int64), np.zeros(1, np.int64)
        self._requests = [comm.Irecv(self._heard, self.previous, tag)]

    def announce(self, collectives: int) -> None:
        """Send the notice that this rank has left after `collectives` calls."""
        self._own[0] = collectives
        self._requests.append(self._comm.Isend(self._own, (self._comm.rank + 1) % self._comm.size, self._tag))

    def reason(self, collective: float = math.inf) -> str | None:
        """Return a message if the previous rank left before the collective with the given number, or at all."""
        if self._requests[0].Test() and self._heard[0] < collective:
            return f"rank {self.previous} has closed the group: it has exited, or called destroy_process_group()"
        return None

    def finish(self) -> None:
        """Wait until both notices have arrived, because MPI must have no pending messages when it is finalized."""
        while not MPI.Request.Testall(self._requests):
            sleep(LONGEST_NAP)
