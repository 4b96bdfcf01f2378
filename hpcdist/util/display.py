"""Show the progress of a benchmark, or of a pass over large data, on stderr."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from statistics import median_low
from time import monotonic

from hpcdist.util.heartbeat import IN_A_LOG, QUIET, count_as_output
from hpcdist.util.output_streams import TERMINAL, is_watched
from hpcdist.util.sizes import format_bytes
from hpcdist.util.text_files import printable

EVERY = IN_A_LOG  # seconds between progress lines when stderr is not a terminal
MAX_GROWTH = 2  # a measured duration is extrapolated by at most this factor
LEAST_BYTES = 64 << 20  # a pass over less data shows progress only once it has taken long
PASS_EVERY = QUIET  # seconds between its lines behind a launcher's terminal


class Progress:
    """Progress line for a benchmark that measures a sequence of points, such as one per buffer size.

    On a terminal the line is overwritten in place. Behind an MPI launcher, which forwards only whole lines, each point
    gets its own line. If stderr is redirected to a file, a line is written at most every `EVERY` seconds.

    Args:
        rank: Rank of this process. Only rank 0 prints.
        weights: Estimated relative duration of each point.
    """

    def __init__(self, rank: int, weights: Sequence[float]):
        direct = sys.stderr.isatty()
        self.rank, self.weights = rank, weights
        self.before, self.after = ("\r\x1b[K", "") if direct else ("", "\n")
        self.every = 0.0 if direct or os.environ.get(TERMINAL) == "1" else QUIET if is_watched() else EVERY
        self.start = self.last_report = self._point_start = monotonic()
        self._durations: dict[float, list[float]] = {}  # of the finished points, by weight

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, *exception: object) -> None:
        if self.before:
            self._write("")

    def show(self, number: int, what: str) -> None:
        """Show that the benchmark is starting measurement `number` (counted from 0), described by `what`."""
        now = monotonic()
        if number > 1 and self.weights[number - 1]:  # the first point also pays for imports and connections
            self._durations.setdefault(self.weights[number - 1], []).append(now - self._point_start)
        self._point_start = now
        if now - self.last_report >= self.every:
            self.last_report = now
            self._write(f"[{number + 1}/{len(self.weights)}] {what}, {self._times(number, now - self.start)}")

    def _times(self, number: int, seconds: float) -> str:
        """Format the elapsed time and the estimated remaining time.

        Light points consist mostly of fixed costs, so each remaining point is judged by those of the nearest weight.
        """
        if not self._durations:
            return f"{seconds:.0f} s so far"
        limit = MAX_GROWTH * max(self._durations)
        left = 0.0
        for weight in self.weights[number:]:
            _, nearest = min((abs(known - weight), known) for known in self._durations)
            left += median_low(self._durations[nearest]) * min(weight / nearest, MAX_GROWTH)
        more = " or more" if max(self.weights[number:]) > limit else ""
        return f"{seconds:.0f} s so far, about {left:.0f} s{more} to go"

    def _write(self, text: str) -> None:
        if self.rank == 0:
            count_as_output()
            sys.stderr.write(f"{self.before}{text}{self.after}")
            sys.stderr.flush()


class ByteProgress:
    """Progress lines for a pass over `nbytes` of data, which is described by `what`.

    The first line comes at once if the data is large and `is_announced`, and otherwise only if the pass takes long.
    """

    def __init__(self, what: str, nbytes: int, is_announced: bool = True) -> None:
        self._what = printable(what)
        self._nbytes = nbytes
        self._done = 0.0
        self._is_overwritten = sys.stderr.isatty()
        self._has_written = False
        self._next_line = 0.0 if is_announced and nbytes >= LEAST_BYTES else monotonic() + QUIET

    def __enter__(self) -> ByteProgress:
        self.add(0)
        return self

    def __exit__(self, *exception: object) -> None:
        if self._is_overwritten and self._has_written:
            self._write("")

    def add(self, nbytes: float) -> None:
        """Count `nbytes` as done."""
        self._done += nbytes
        if self._nbytes and monotonic() >= self._next_line:
            pause = 0.5 if self._is_overwritten else PASS_EVERY if is_watched() else EVERY
            self._next_line = monotonic() + pause
            self._write(f"{self._what}: {100 * self._done / self._nbytes:.0f} % of {format_bytes(self._nbytes)}")

    def _write(self, text: str) -> None:
        self._has_written = True
        count_as_output()
        sys.stderr.write(f"\r\x1b[K{text}" if self._is_overwritten else f"{text}\n")
        sys.stderr.flush()
