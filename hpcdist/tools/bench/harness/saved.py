"""The JSON schema of benchmark reports, which is validated on load.

A report consists of named parts, such as one per job. Each part holds a list of results, called rows.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Generic, TypeVar

import click
import msgspec
import numpy as np
from msgspec import field

from hpcdist.util import atomic_files, typed_json


class Row(msgspec.Struct, forbid_unknown_fields=True):
    """Base class for one result in a benchmark report."""

    def problems(self) -> list[str]:
        """Return a message for each correctness check that this result failed."""
        return []


R = TypeVar("R", bound=Row)


class ReportPart(msgspec.Struct, Generic[R], forbid_unknown_fields=True):
    """One section of a benchmark report, such as the results of one job, with a record of how it was produced.

    Attributes:
        command: Command line that produced the part.
        start_time: Start time, including the time zone.
        config: Values of the command's options.
        seconds: Duration of the measurement in seconds.
        machine: Output of `mpi.machine.describe`, plus any entries that the benchmark adds.
        missing: Messages about measurements that failed or were skipped.
        wrong: Messages about failed correctness checks that belong to no row.
        rows: The results.
        code_version: Version and git commit of the hpcdist code that was measured.
    """

    command: list[str] = field(default_factory=list)
    start_time: str = ""
    config: dict[str, Any] = field(default_factory=dict)
    seconds: float = 0.0
    machine: dict[str, Any] = field(default_factory=dict)
    missing: list[str] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)
    rows: list[R] = field(default_factory=list)
    code_version: str = ""

    def miss(self, what: str) -> None:
        """Record a failed or skipped measurement, and print the message to stderr."""
        self.missing.append(what)
        click.echo(f"Missing: {what}", err=True)

    def take(self, found: ReportPart) -> None:
        """Replace the results in this report section with `found`, the results that an MPI job saved.

        The section keeps its own command line, start time, commit, options and duration.
        """
        for name in set(self.__struct_fields__) - {"command", "start_time", "code_version", "config", "seconds"}:
            setattr(self, name, getattr(found, name))

    def problems(self) -> list[str]:
        """Return a message for each failed correctness check in this report section, including those of its results."""
        return [*(problem for row in self.rows for problem in row.problems()), *self.wrong]

    def software(self) -> list[str]:
        """Return the names and versions of the MPI library and the packages that were used."""
        packages = (" ".join(package) for package in self.machine.get("versions", {}).items())
        others = [package for package in packages if not self.code_version.startswith(package)]
        return [self.machine["mpi"], *others] if "mpi" in self.machine else others


P = TypeVar("P", bound=ReportPart)


class Report(msgspec.Struct, Generic[P], forbid_unknown_fields=True, tag_field="version", tag=2):
    """A benchmark report, made of named sections ("parts"). Measuring a section again replaces its earlier results."""

    parts: dict[str, P]

    @property
    def rows(self) -> list[Any]:
        """The results of all sections of the report, as one list."""
        return [row for part in self.parts.values() for row in part.rows]

    @property
    def missing(self) -> list[str]:
        """Messages about failed or skipped measurements, each prefixed with the name of its report section."""
        return [f"{name}: {what}" for name, part in self.parts.items() for what in part.missing]

    @property
    def wrong(self) -> list[str]:
        """Messages about failed correctness checks, each prefixed with the name of its report section."""
        return [f"{name}: {what}" for name, part in self.parts.items() for what in part.problems()]

    def write(self, path: Path) -> None:
        """Write the report to `path` atomically, as JSON with one result per line."""
        atomic_files.write_text(path, typed_json.lines(builtins(self), 4))


def read(path: Path, part: type[P]) -> Report[P]:
    """Load a benchmark report from a JSON file, validating each of its sections against the class `part`.

    Raises:
        OSError: If the file cannot be read.
        ValueError: If the file does not match the schema.
    """
    return typed_json.decode(path.read_bytes(), Report[part], str(path))  # type: ignore[valid-type]


def builtins(found: Any) -> Any:
    """Convert an object to JSON-compatible types: NumPy scalars become numbers, and paths become strings."""
    return msgspec.to_builtins(
        found, enc_hook=lambda value: value.item() if isinstance(value, np.generic) else str(value)
    )
