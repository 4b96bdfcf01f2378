"""Emulated GPU kernels that sleep instead of using the CPU, so that a benchmark can run more ranks than cores."""

from __future__ import annotations

import threading
from time import perf_counter, sleep


class Device:
    """An emulated GPU that runs one fixed-duration kernel at a time. Thread-safe.

    A sleeping thread wakes up late, by 0.05 to 0.5 ms on a virtual machine. Its next sleep is shortened by that amount,
    so the sleeps total the requested time. Work that the thread does between sleeps counts in full.
    """

    def __init__(self) -> None:
        self._free = 0.0  # time at which the last submitted kernel ends
        self._lock, self._thread = threading.Lock(), threading.local()

    def compute(self, seconds: float) -> None:
        """Emulate a kernel that takes `seconds`, and block until it ends. It starts after all earlier kernels."""
        with self._lock:
            end = self._free = max(self._free, self._now()) + max(0.0, seconds)
        self._sleep_until(end)

    def wait(self, seconds: float) -> None:
        """Block for `seconds` without occupying the device, so that other threads can compute."""
        self._sleep_until(self._now() + seconds)

    def _now(self) -> float:
        """Return the current time minus the amount by which this thread last overslept, to shorten its next sleep."""
        return perf_counter() - getattr(self._thread, "late", 0.0)

    def _sleep_until(self, end: float) -> None:
        if (left := end - perf_counter()) > 0:
            sleep(left)
        self._thread.late = perf_counter() - end
