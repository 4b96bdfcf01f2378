"""The report of a benchmark: NAME.json has the figures, and NAME.md shows them below the method.

A report has a section for each job. A section is a list of rows, and neighbouring rows with the same keys form a table.
"""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import wraps
from itertools import groupby
from pathlib import Path
from typing import Any, TypedDict

import click
import msgspec
import numpy as np
from numpy.typing import ArrayLike

from hpcdist.tools.bench.harness.checkout import code_version
from hpcdist.tools.cluster.namespaces import NamespaceError
from hpcdist.tools.cluster.state import StateError
from hpcdist.util import atomic_files, typed_json
from hpcdist.util.parameters import reported
from hpcdist.util.sampling import Spread, digits, now
from hpcdist.util.signals import interrupt_on_termination

Row = dict[str, Any]  # a `Figure`, a number or a text for each column
ABOUT = "about"  # a row with only this key describes the machine or the software of its section
PICTURE = "picture"  # one with only this key names an image in the report's folder
EPILOG = """The report is saved after each row, and keeps earlier results for other numbers of ranks or hosts. The exit
code is 1 if a job fails, is wrong or is interrupted. After a kill, remove any virtual hosts with `hpcdist cluster down
--name benchPID`."""
PAIRED = """The cases alternate in rounds, in a rotated and reversed order. A sample is the time of the slowest rank. A
figure is the median over the rounds, with the 10th to 90th percentile in parentheses. Ratios are paired by round."""


class Figure(TypedDict):
    """The median of some measurements, their 10th and 90th percentiles, and how a table shows them."""

    median: float
    low: float
    high: float
    text: str


def figure(values: ArrayLike, unit: str = "", show: Callable[[float], str] = digits) -> Figure:
    """Summarize `values`, as in "12.5 ms (12.1 to 13.0)"."""
    spread = Spread.of(np.asarray(values, float))
    text = f"{show(spread.median)} {unit}".rstrip() + f" ({show(spread.low)} to {show(spread.high)})"
    return Figure(median=spread.median, low=spread.low, high=spread.high, text=text)


def ratio(ours: ArrayLike, theirs: ArrayLike = 1.0) -> Figure:
    """Summarize the ratios of the same rounds' measurements."""
    return figure(np.divide(ours, theirs), show="{:.2f}".format)


def percent(shares: ArrayLike) -> Figure:
    """Summarize fractions as percentages."""
    return figure(np.multiply(shares, 100), "%", "{:.0f}".format)


def milliseconds(seconds: ArrayLike) -> Figure:
    """Summarize times in milliseconds."""
    return figure(np.multiply(seconds, 1e3), "ms")


def table(columns: Sequence[str], rows: Iterable[Iterable[Any]]) -> list[str]:
    """Return the lines of a Markdown table, and a blank one."""
    lines = [f"| {' | '.join(map(_cell, row))} |" for row in (columns, *rows)]
    return [lines[0], "|---" * len(columns) + "|", *lines[1:], ""]


def _cell(value: Any) -> str:
    return value["text"] if isinstance(value, dict) else str(value)


class Section(msgspec.Struct):
    """The rows of one job, the command that has measured them, and why it has ended early if it has."""

    command: str
    about: list[str]
    rows: list[Row]
    failure: str = ""


class Stored(msgspec.Struct, tag_field="version", tag=3):
    """The contents of NAME.json."""

    title: str
    method: str
    sections: dict[str, Section]

    @classmethod
    def read(cls, path: Path) -> Stored:
        """Read a report, or raise `ValueError` if the file is none of this release."""
        try:
            return typed_json.decode(path.read_bytes(), cls, str(path))
        except ValueError as error:
            raise ValueError(f"{error}. It is no report of this release; move it, or choose another --out") from None

    def write_page(self, path: Path) -> None:
        """Write the Markdown."""
        atomic_files.write_text(path, "\n".join([f"# {self.title}\n", f"{self.method}\n", *self._lines()]))

    def _lines(self) -> Iterator[str]:
        for name, section in self.sections.items():
            yield from (f"## {name}\n", f"    {section.command}\n", f"{', '.join(section.about)}.\n")
            for columns, rows in groupby(section.rows, tuple):
                if columns == (PICTURE,):
                    yield from (f"![{name}]({row[PICTURE]})\n" for row in rows)
                else:
                    yield from table(columns, map(dict.values, rows))
            if section.failure:
                yield f"**Incomplete:** {section.failure}\n"


class Report:
    """Adds sections to the report in the folder `out`, and saves it after each row.

    Attributes:
        out: That folder.
        stored: The report, with the sections of earlier commands.
        has_measured: Whether this command has begun a section.
        has_failed: Whether one of those is incomplete.
    """

    def __init__(self, out: Path, name: str, title: str, method: str) -> None:
        self.out = out
        self.page = out / f"{name}.md"
        self._json = out / f"{name}.json"
        self.stored = Stored(title, method, Stored.read(self._json).sections if self._json.exists() else {})
        self.has_measured = self.has_failed = False

    def add(self, name: str, rows: Iterable[Row]) -> list[Row]:
        """Replace the section `name` by `rows`, and return those that were measured before any job failed."""
        click.echo(f"{name} ...", err=True)
        section = Section(shlex.join(["hpcdist", *sys.argv[1:]]), [now(), code_version()], [], "it was interrupted")
        self.stored.sections[name] = section
        self.has_measured = True
        try:
            for row in rows:
                if [*row] == [ABOUT]:
                    section.about += {row[ABOUT]} - {*section.about}
                else:
                    section.rows.append(row)
                    self.save()
            section.failure = ""
        except (OSError, NamespaceError, StateError) as error:
            section.failure = str(error)
            self.has_failed = True
            click.echo(f"{name}: {error}", err=True)
        finally:
            self.save()
        return section.rows

    def save(self) -> None:
        """Write both files."""
        atomic_files.write_text(self._json, typed_json.lines(msgspec.to_builtins(self.stored), 4))
        self.stored.write_page(self.page)


def benchmark(name: str, folder: str, title: str, method: str) -> Callable[[Callable[..., None]], click.Command]:
    """Make a function of a `Report` and of its click options a subcommand, which writes NAME.md in results/`folder`."""

    def decorate(measure: Callable[..., None]) -> click.Command:
        @click.command(epilog=EPILOG)
        @click.option(
            "--out",
            type=click.Path(file_okay=False, path_type=Path),
            default=f"results/{folder}",
            help=f"Directory for {name}.md and {name}.json.",
        )
        @wraps(measure)
        def command(out: Path, **options: Any) -> None:
            report = reported(OSError, ValueError)(Report)(out, name, title, method)
            try:
                with interrupt_on_termination():
                    measure(report, **options)
            except KeyboardInterrupt:
                raise click.ClickException(f"interrupted; {report.page} has the rows so far") from None
            if not report.has_measured:
                raise click.UsageError("there is nothing to measure; give a number of ranks or hosts other than 0")
            click.echo(f"wrote {report.page}", err=True)
            sys.exit(int(report.has_failed))

        return command

    return decorate
