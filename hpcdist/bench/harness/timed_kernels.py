"""Timed kernels: work of a given length that leaves the cores alone, as a GPU's does, so ranks may exceed cores."""

from __future__ import annotations

import threading
from time import perf_counter, sleep


class Device:
    """Runs one kernel at a time, for any threads.

    A thread that sleeps wakes up late, by 0.05 to 0.5 ms on a virtual machine. Its next sleep is that much shorter, so
    that all of them together take as long as was asked. What the thread does between them counts in full.
    """

    def __init__(self) -> None:
        self._free = 0.0  # when the last kernel ends
        self._lock, self._thread = threading.Lock(), threading.local()

    def compute(self, seconds: float) -> None:
        """Block until a kernel of this length has run, after those that were there before it."""
        with self._lock:
            end = self._free = max(self._free, self._now()) + max(0.0, seconds)
        self._sleep_until(end)

    def wait(self, seconds: float) -> None:
        """Block for so long, while other threads may compute."""
        self._sleep_until(self._now() + seconds)

    def _now(self) -> float:
        """What time it would be had this thread woken up on time."""
        return perf_counter() - getattr(self._thread, "late", 0.0)

    def _sleep_until(self, end: float) -> None:
        if (left := end - perf_counter()) > 0:
            sleep(left)
        self._thread.late = perf_counter() - end
