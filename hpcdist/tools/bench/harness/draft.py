"""Incremental report writing, so that results survive a failed or interrupted benchmark."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Generic, TypeVar

import click

from hpcdist.tools.bench.harness.checkout import code_version
from hpcdist.tools.bench.harness.launch import Hosts, cluster
from hpcdist.tools.bench.harness.saved import Report, ReportPart, read
from hpcdist.tools.cluster.namespaces import NamespaceError
from hpcdist.tools.cluster.plan import Network
from hpcdist.tools.cluster.state import StateError
from hpcdist.util import atomic_files
from hpcdist.util.parameters import reported
from hpcdist.util.sampling import now
from hpcdist.util.signals import interrupt_on_termination

P = TypeVar("P", bound=ReportPart)


@dataclass(frozen=True)
class ReportKind(Generic[P]):
    """Describes a type of benchmark report: its file names, its schema and how it is rendered.

    Attributes:
        name: Stem of the report's files, NAME.json and NAME.md.
        folder: Default output directory, relative to results/.
        part: Class of the report's parts (named sections of results).
        text: Renders the report as Markdown, given a mapping from figure names to existing image files.
        draw: Draws the figures into a directory and returns their paths. It is separate from `text` because matplotlib
            is slow to import.
        failed: Returns True if the command must exit with status 1 even though no result is incorrect.
    """

    name: str
    folder: str
    part: type[P]
    text: Callable[[Report[P], Mapping[str, str]], str]
    draw: Callable[[Path, Report[P]], list[Path]] = lambda folder, report: []
    failed: Callable[[Report[P]], bool] = lambda report: False


class Draft(Generic[P]):
    """A benchmark report that is being written. Its files are rewritten as results arrive.

    If the report's JSON file already exists, its results are loaded first and kept.

    Args:
        kind: Type of the report.
        out: Directory for the report's files.
        json: Path of the JSON results. Default: NAME.json in `out`.

    Raises:
        OSError: If the JSON file exists but cannot be read.
        ValueError: If the JSON file is not a report of this type.
    """

    def __init__(self, kind: ReportKind[P], out: Path, json: Path | None = None) -> None:
        self.kind, self.out, self.json = kind, out, json or out / f"{kind.name}.json"
        self.report: Report[P] = read(self.json, kind.part) if self.json.exists() else Report({})
        self.config: dict[str, Any] = {}
        self.part: P | None = None
        self.failed = False

    def asked(self, config: dict[str, Any]) -> Draft[P]:
        """Set the command-line option values to store with all later results of this report, and return `self`."""
        self.config = config
        return self

    def start(self, name: str) -> P:
        """Add an empty part (a named section of results) to the report, replacing any earlier part called `name`."""
        self.part = self.kind.part(["hpcdist", *sys.argv[1:]], now(), self.config, code_version=code_version())
        self.report.parts[name] = self.part
        return self.part

    def start_here(self, name: str) -> P:
        """Add an empty part (a named section of results) to the report, and describe the local machine in it.

        Use this instead of `start` if no MPI job will supply the machine's description.
        """
        from mpi4py import MPI  # imported here so that --help does not initialize MPI

        from hpcdist.mpi import machine

        part = self.start(name)
        part.machine = machine.describe(MPI.COMM_SELF, [0])
        return part

    def on_hosts(self, part: P, network: Network, name: str, measure: Callable[[Hosts], None]) -> None:
        """Create a virtual cluster, run the benchmark function `measure` on it, and tear the cluster down.

        If the cluster cannot be created or used, the reason is recorded as a failed measurement in `part`, the report
        section being measured.
        """
        try:
            with cluster(name, network) as hosts:
                measure(hosts)
        except (StateError, NamespaceError, OSError) as error:
            self.miss(part, f"{len(network.hosts)} hosts: {error}")
            self.write()

    def miss(self, part: P, what: str) -> None:
        """Record the failure message `what` in the report section `part`, and make the benchmark exit with status 1."""
        part.miss(what)
        self.failed = True

    def write(self) -> None:
        """Write the JSON results and the Markdown report."""
        self.report.write(self.json)
        figures = {path.stem: path.name for path in sorted(self.out.glob("*.png"))}
        atomic_files.write_text(self.out / f"{self.kind.name}.md", self.kind.text(self.report, figures))

    def draw(self) -> None:
        """Draw the figures, then write the JSON results and the Markdown report that embeds them."""
        for file in self.kind.draw(self.out, self.report):
            click.echo(f"wrote {file}", err=True)
        self.write()
        click.echo(f"wrote {self.out / f'{self.kind.name}.md'}", err=True)


def run_and_report(draft: Draft, measure: Callable[[], None]) -> None:
    """Run the benchmark function `measure`, write the report `draft`, and exit the process.

    The report is written even after Ctrl-C or a termination signal.

    The exit status is 1 if a measurement failed or was interrupted, or if a result is incorrect.
    """
    try:
        with interrupt_on_termination():
            measure()
    except KeyboardInterrupt:
        if draft.part is not None:
            draft.miss(draft.part, "interrupted: the remaining measurements were skipped")
        draft.failed = True
    draft.draw()
    sys.exit(int(bool(draft.failed or draft.report.wrong or draft.kind.failed(draft.report))))


open_draft = reported(OSError, ValueError)(Draft)  # Draft, with errors reported as command-line errors
