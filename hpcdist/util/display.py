"""Show progress: as a bar on a terminal, and as plain lines behind a launcher or in a log."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from statistics import median_low
from time import monotonic
from typing import TYPE_CHECKING, Self

from hpcdist.util.heartbeat import IN_A_LOG, QUIET, count_as_output
from hpcdist.util.output_streams import TERMINAL, is_watched
from hpcdist.util.sizes import format_bytes
from hpcdist.util.text_files import printable

if TYPE_CHECKING:
    from rich.console import Console

Advance = Callable[[int], None]  # progress callback; takes the number of bytes just processed

EVERY = IN_A_LOG  # seconds between progress lines when stderr is not a terminal
MAX_GROWTH = 2  # a measured duration is extrapolated by at most this factor
LEAST_BYTES = 64 << 20  # a pass over less data shows progress only once it has taken long


class Bar:
    """A line on a terminal, which each text replaces. It appears with the first text.

    Args:
        total: The amount of work. If it is given, a bar and the remaining time follow the text.
        console: A console on which a thread redraws the line, below all other output. Without one, the line goes to
            stderr, and there is no thread that could disturb a measurement.
    """

    def __init__(self, total: float | None = None, console: Console | None = None) -> None:
        from rich import progress  # ranks behind a launcher start faster without these
        from rich.console import Console

        self._has_thread = console is not None
        self._display = progress.Progress(
            progress.TextColumn("{task.description}", markup=False),
            *((progress.BarColumn(), progress.TimeRemainingColumn()) if total else ()),
            console=console or Console(stderr=True),
            transient=True,
            auto_refresh=self._has_thread,
            redirect_stdout=self._has_thread,
            redirect_stderr=self._has_thread,
        )
        self._task = self._display.add_task("", total=total)

    def show(self, text: str, done: float = 0) -> None:
        """Show `text`, and that `done` of the total is done."""
        self._display.update(self._task, description=text, completed=done, refresh=not self._has_thread)
        self._display.start()

    def clear(self) -> None:
        """Erase the line until the next text."""
        self._display.stop()


class _Line:
    """A context manager for progress on stderr: a `Bar` on a terminal, and elsewhere a new line for each text."""

    def __init__(self, total: float | None = None) -> None:
        self._is_overwritten = sys.stderr.isatty()
        self._total = total
        self._bar: Bar | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        if self._bar:
            self._bar.clear()

    def _write(self, text: str, done: float = 0) -> None:
        count_as_output()
        if self._is_overwritten:
            self._bar = self._bar or Bar(self._total)
            self._bar.show(text, done)
        else:
            sys.stderr.write(f"{text}\n")
            sys.stderr.flush()


class Progress(_Line):
    """Progress line for a benchmark that measures a sequence of points, such as one per buffer size.

    On a terminal the line is overwritten in place. Behind an MPI launcher, which forwards only whole lines, each point
    gets its own line. If stderr is redirected to a file, a line is written at most every `EVERY` seconds.

    Args:
        rank: Rank of this process. Only rank 0 prints.
        weights: Estimated relative duration of each point.
    """

    def __init__(self, rank: int, weights: Sequence[float]):
        super().__init__()
        self.rank, self.weights = rank, weights
        is_terminal = self._is_overwritten or os.environ.get(TERMINAL) == "1"
        self.every = 0.0 if is_terminal else QUIET if is_watched() else EVERY
        self.start = self.last_report = self._point_start = monotonic()
        self._durations: dict[float, list[float]] = {}  # of the finished points, by weight

    def show(self, number: int, what: str) -> None:
        """Show that the benchmark is starting measurement `number` (counted from 0), described by `what`."""
        now = monotonic()
        if number > 1 and self.weights[number - 1]:  # the first point also pays for imports and connections
            self._durations.setdefault(self.weights[number - 1], []).append(now - self._point_start)
        self._point_start = now
        if self.rank == 0 and now - self.last_report >= self.every:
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


class ByteProgress(_Line):
    """Progress of a pass over `nbytes` of data, which is described by `what`.

    It appears at once if the data is large, and otherwise only if the pass takes long. With `is_main_work`, a terminal
    always shows it at once, and a log only if the pass takes long.
    """

    def __init__(self, what: str, nbytes: int, is_main_work: bool = False) -> None:
        super().__init__(nbytes)
        self._what = printable(what)
        self._nbytes = nbytes
        self._done = 0.0
        is_due = self._is_overwritten if is_main_work else nbytes >= LEAST_BYTES
        self._next_line = 0.0 if is_due else monotonic() + QUIET

    def __enter__(self) -> Self:
        self.add(0)
        return self

    def add(self, nbytes: float) -> None:
        """Count `nbytes` as done."""
        self._done += nbytes
        if self._nbytes and monotonic() >= self._next_line:
            pause = 0.5 if self._is_overwritten else QUIET if is_watched() else EVERY
            self._next_line = monotonic() + pause
            percent = 100 * self._done / self._nbytes
            self._write(f"{self._what}: {percent:.0f} % of {format_bytes(self._nbytes)}", self._done)

    def print_line(self, text: str) -> None:
        """Print a line to stdout, above the bar."""
        if self._bar:
            self._bar.clear()
            self._next_line = 0.0
        print(printable(text), flush=True)
        self.add(0)
