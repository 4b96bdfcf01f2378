"""Show a benchmark's progress and estimated remaining time on rank 0's stderr."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from time import monotonic

# Launchers put a pipe between a rank and the terminal; this variable is "1" if the pipe ends at a terminal.
TERMINAL = "HPCDIST_TERMINAL"
EVERY = 30.0  # seconds between progress lines when stderr is not a terminal


class Progress:
    """Progress line for a benchmark that measures a sequence of points, such as one per buffer size.

    On a terminal the line is overwritten in place. Behind an MPI launcher, which forwards only whole lines, each point
    gets its own line. If stderr is redirected to a file, a line is written at most every `EVERY` seconds.

    Args:
        rank: Rank of this process. Only rank 0 prints.
        weights: Estimated relative duration of each point.
    """

    def __init__(self, rank: int, weights: Sequence[float]):
        direct, behind = sys.stderr.isatty(), os.environ.get(TERMINAL) == "1"
        self.rank, self.weights = rank, weights
        self.before, self.after = ("\r\x1b[K", "") if direct else ("", "\n")
        self.every = 0.0 if direct or behind else EVERY
        self.start = self.last_report = monotonic()

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, *exception: object) -> None:
        if self.before:
            self._write("")

    def show(self, number: int, what: str) -> None:
        """Show that the benchmark is starting measurement `number` (counted from 0), described by `what`."""
        now = monotonic()
        if now - self.last_report >= self.every:
            self.last_report = now
            self._write(f"[{number + 1}/{len(self.weights)}] {what}, {self._times(number, now - self.start)}")

    def _times(self, number: int, seconds: float) -> str:
        """Format the elapsed time and the estimated remaining time."""
        done, left = sum(self.weights[:number]), sum(self.weights[number:])
        return f"{seconds:.0f} s so far" + (f", about {seconds * left / done:.0f} s to go" if done else "")

    def _write(self, text: str) -> None:
        if self.rank == 0:
            sys.stderr.write(f"{self.before}{text}{self.after}")
            sys.stderr.flush()
