"""Show the progress of a benchmark, or of a pass over large data, on stderr."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from statistics import median_low
from time import monotonic
from typing import TYPE_CHECKING

from hpcdist.util.heartbeat import IN_A_LOG, QUIET, count_as_output
from hpcdist.util.output_streams import TERMINAL, is_watched
from hpcdist.util.sizes import format_bytes
from hpcdist.util.text_files import printable

if TYPE_CHECKING:
    import rich.progress

EVERY = IN_A_LOG  # seconds between progress lines when stderr is not a terminal
MAX_GROWTH = 2  # a measured duration is extrapolated by at most this factor
LEAST_BYTES = 64 << 20  # a pass over less data shows progress only once it has taken long
PASS_EVERY = QUIET  # seconds between its lines behind a launcher's terminal


class _Line:
    """A line of progress on stderr. On a terminal, each text replaces the last; elsewhere, it gets a new line."""

    def __init__(self) -> None:
        self.is_overwritten = sys.stderr.isatty()
        self._display: rich.progress.Progress | None = None

    def show(self, text: str) -> None:
        count_as_output()
        if not self.is_overwritten:
            sys.stderr.write(f"{text}\n")
            sys.stderr.flush()
        elif self._display:
            self._display.update(self._display.task_ids[0], description=text, refresh=True)
        else:
            self._display = _started_display(text)

    def clear(self) -> None:
        if self._display:
            self._display.stop()


def _started_display(text: str) -> rich.progress.Progress:
    import rich.console  # ranks behind a launcher start faster without these
    import rich.progress

    display = rich.progress.Progress(
        rich.progress.TextColumn("{task.description}", markup=False),
        console=rich.console.Console(stderr=True),
        auto_refresh=False,  # a thread would disturb the measurements
        transient=True,
        redirect_stdout=False,
        redirect_stderr=False,
    )
    display.add_task(text)
    display.start()
    return display


class Progress:
    """Progress line for a benchmark that measures a sequence of points, such as one per buffer size.

    On a terminal the line is overwritten in place. Behind an MPI launcher, which forwards only whole lines, each point
    gets its own line. If stderr is redirected to a file, a line is written at most every `EVERY` seconds.

    Args:
        rank: Rank of this process. Only rank 0 prints.
        weights: Estimated relative duration of each point.
    """

    def __init__(self, rank: int, weights: Sequence[float]):
        self.rank, self.weights = rank, weights
        self._line = _Line()
        is_terminal = self._line.is_overwritten or os.environ.get(TERMINAL) == "1"
        self.every = 0.0 if is_terminal else QUIET if is_watched() else EVERY
        self.start = self.last_report = self._point_start = monotonic()
        self._durations: dict[float, list[float]] = {}  # of the finished points, by weight

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, *exception: object) -> None:
        self._line.clear()

    def show(self, number: int, what: str) -> None:
        """Show that the benchmark is starting measurement `number` (counted from 0), described by `what`."""
        now = monotonic()
        if number > 1 and self.weights[number - 1]:  # the first point also pays for imports and connections
            self._durations.setdefault(self.weights[number - 1], []).append(now - self._point_start)
        self._point_start = now
        if self.rank == 0 and now - self.last_report >= self.every:
            self.last_report = now
            self._line.show(f"[{number + 1}/{len(self.weights)}] {what}, {self._times(number, now - self.start)}")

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


class ByteProgress:
    """Progress lines for a pass over `nbytes` of data, which is described by `what`.

    The first line comes at once if the data is large and `is_announced`, and otherwise only if the pass takes long.
    """

    def __init__(self, what: str, nbytes: int, is_announced: bool = True) -> None:
        self._what = printable(what)
        self._nbytes = nbytes
        self._done = 0.0
        self._line = _Line()
        self._next_line = 0.0 if is_announced and nbytes >= LEAST_BYTES else monotonic() + QUIET

    def __enter__(self) -> ByteProgress:
        self.add(0)
        return self

    def __exit__(self, *exception: object) -> None:
        self._line.clear()

    def add(self, nbytes: float) -> None:
        """Count `nbytes` as done."""
        self._done += nbytes
        if self._nbytes and monotonic() >= self._next_line:
            pause = 0.5 if self._line.is_overwritten else PASS_EVERY if is_watched() else EVERY
            self._next_line = monotonic() + pause
            self._line.show(f"{self._what}: {100 * self._done / self._nbytes:.0f} % of {format_bytes(self._nbytes)}")
