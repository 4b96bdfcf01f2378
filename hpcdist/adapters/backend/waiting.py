"""How a rank of a process group waits: backoff and timeouts."""

from __future__ import annotations

import os
from collections.abc import Callable, Hashable
from datetime import timedelta
from time import monotonic, sleep

import torch.distributed as dist

from hpcdist.mpi.out_of_band import OUT_OF_BAND
from hpcdist.util.backoff import GROWTH, NAP

FOREGROUND = 0.05  # seconds without progress before a thread sleeps if the program is blocked on it
BACKGROUND = 5e-4  # the same for a thread that competes with the program's computation
BACKGROUND_BETWEEN_NODES = 1e-6  # the same if it waits for a network, whose buffers stay busy during a nap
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


def diagnosis() -> str:
    """Return the watchdog's diagnosis of a hang as the end of a message, or nothing if the watchdog is off."""
    return f"; {OUT_OF_BAND.blame(False)}" if OUT_OF_BAND.known else ""


def timed_out(seconds: float, what: str) -> Exception:
    """Return the error for a wait that lasted too long."""
    error: Exception = dist.DistBackendError(f"hpcdist: Timed out after {seconds:g} s: {what}{diagnosis()}")
    return error
