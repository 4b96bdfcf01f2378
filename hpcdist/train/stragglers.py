"""Straggler detection. A straggler barely waits for the gradient all-reduce, while the other ranks wait for it."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from mpi4py import MPI

MIN_WINDOW_SECONDS = 10.0  # minimum measurement window in seconds
MIN_MEDIAN_WAIT = 0.25  # minimum median fraction of the step time spent waiting
MAX_STRAGGLER_WAIT = 0.25  # a straggler waits at most this fraction of the median


class StragglerDetector:
    """Tracks the fraction of time that each rank waits for the gradient all-reduce, to detect stragglers."""

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm, self._waited, self._seconds = comm, 0.0, 0.0
        self._reported = ""

    def add(self, waited: float, seconds: float) -> None:
        """Record a step that took `seconds`, of which this rank spent `waited` seconds waiting for the all-reduce."""
        self._waited, self._seconds = self._waited + waited, self._seconds + seconds

    def remark(self) -> str:
        """Return a message that names the stragglers: slow ranks that keep the others waiting. Collective.

        The message is empty if there are none, they were just reported, or too little training time has been measured.
        """
        timings = self._comm.allgather((self._waited, self._seconds, MPI.Get_processor_name()))
        if min(seconds for _, seconds, _ in timings) < MIN_WINDOW_SECONDS:
            return ""
        self._waited = self._seconds = 0.0
        shares = [waited / seconds for waited, seconds, _ in timings]
        names = [f"rank {rank} on {timings[rank][2]}" for rank in stragglers(shares)]
        waiting = f"the other ranks spend {100 * median(shares):.0f} % of their time waiting"
        message = f"straggler detected: {', '.join(names)}; {waiting}" if names else ""
        self._reported, before = message and ", ".join(names), self._reported
        return message if self._reported != before else ""


def stragglers(shares: Sequence[float]) -> list[int]:
    """Return the stragglers: ranks that barely wait for the all-reduce, while the median rank waits a lot.

    Args:
        shares: The fraction of its time that each rank spends waiting.
    """
    usual = median(shares)
    return [
        rank for rank, share in enumerate(shares) if usual >= MIN_MEDIAN_WAIT and share <= MAX_STRAGGLER_WAIT * usual
    ]
