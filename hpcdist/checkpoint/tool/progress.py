"""The terminal progress bar of the `hpcdist checkpoint` subcommands."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import click
from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn, TransferSpeedColumn

from hpcdist.util.display import ByteProgress
from hpcdist.util.text_files import printable

Advance = Callable[[int], None]  # progress callback; takes the number of bytes just processed


class Bar(Progress):
    """A context manager that shows a progress bar on stderr, or lines for long work if that is no terminal.

    Attributes:
        add_bytes: Callback that advances the bar by a number of bytes.
    """

    def __init__(self, what: str, nbytes: int) -> None:
        console = Console(stderr=True)
        columns = (
            TextColumn("{task.description}", markup=False),
            BarColumn(),
            DownloadColumn(binary_units=True),
            TransferSpeedColumn(),
            TimeRemainingColumn(),
        )
        super().__init__(*columns, console=console, disable=not console.is_terminal, transient=True)
        self.add_bytes: Advance = partial(self.advance, self.add_task(printable(what), total=nbytes))
        if self.disable:
            self.add_bytes = ByteProgress(what, nbytes, is_announced=False).add

    def stop(self) -> None:
        """Remove the bar from the terminal."""
        if not self.disable:  # some releases of rich print an empty line when a disabled bar stops
            super().stop()

    def print_line(self, text: str) -> None:
        """Print a line to stdout, hiding the bar meanwhile."""
        self.stop()
        click.echo(printable(text))
        self.start()
