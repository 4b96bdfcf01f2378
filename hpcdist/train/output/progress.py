"""Progress output on rank 0: one line per evaluation and per minute, and a progress bar on interactive terminals."""

from __future__ import annotations

import os
from datetime import timedelta

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from hpcdist.data.dataset import as_note
from hpcdist.train.output.log import Row
from hpcdist.util.text_files import printable

INTERVAL = 60.0  # seconds between two progress lines


def watched(console: Console) -> bool:
    """Return whether `console` is an interactive terminal.

    When its output is redirected, mpirun still gives rank 0 a pseudo-terminal. That case is recognized by a width of 0.
    """
    return console.is_terminal and os.get_terminal_size(console.file.fileno()).columns > 0


def clock(seconds: float | None) -> str:
    """Format a duration in seconds as H:MM:SS."""
    return str(timedelta(seconds=round(seconds or 0)))


def print_line(console: Console, line: str) -> None:
    """Print one line as plain text. Markup and control characters, which file names may contain, have no effect."""
    console.print(printable(line), highlight=False, soft_wrap=True, markup=False, emoji=False)


class Display:
    """Prints training progress to a console. A quiet console prints nothing."""

    def __init__(self, console: Console, total: int, done: int) -> None:
        columns = (TextColumn("step"), MofNCompleteColumn(), BarColumn(), TimeRemainingColumn())
        loss = TextColumn("loss {task.fields[loss]}")
        self._bar = Progress(*columns, loss, console=console, disable=not watched(console), transient=True)
        self._task = self._bar.add_task("", total=total, completed=done, loss="")
        self._console = console
        self._total = total
        self._row: Row | None = None
        self._bar.start()

    def show(self, row: Row) -> None:
        """Advance the progress bar, and print a summary line if `row` ends an epoch."""
        self._row = row
        if not self._bar.disable:
            self._bar.update(self._task, completed=row.step, loss=f"{row.loss:.4f}")
        if row.test_loss is not None:
            scores = "  ".join(each.describe(split, "  ") for split, each in row.scores.items())
            times = f"{row.samples_per_second:.0f} samples/s  {clock(row.elapsed)} elapsed, {clock(row.left)} left"
            line = f"epoch {row.epoch:3d}  step {row.step:6d}  loss {row.loss:.4f}  {scores}  {times}"
            print_line(self._console, line)

    def progress(self, details: str) -> None:
        """Print a line about the latest row, followed by `details`."""
        if row := self._row:
            times = f"{row.samples_per_second:.4g} samples/s  {clock(row.elapsed)} elapsed, {clock(row.left)} left"
            print_line(
                self._console, f"step {row.step} of {self._total}  loss {row.loss:.4f}  {times}  {details}".rstrip()
            )

    def note(self, text: str) -> None:
        """Print `text` as a note or a warning."""
        for line in as_note(printable(text)).split("\n"):
            print_line(self._console, line)

    def close(self) -> None:
        """Remove the progress bar."""
        self._bar.stop()
