"""What a sweep prints: the notes before its results, the results as they arrive, the tables and the summary."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from itertools import chain, groupby, product
from time import monotonic

import click
from mpi4py import MPI

from hpcdist.collectives.agree.call_info import is_shared
from hpcdist.collectives.choose.preview import resolve
from hpcdist.collectives.choose.table import Choice, Selection
from hpcdist.device import Accelerator
from hpcdist.device.paths import HOST
from hpcdist.mpi.network import Network
from hpcdist.sweep import deviation, record, report, tune
from hpcdist.sweep.collectives import ALLREDUCE, PINGPONG
from hpcdist.sweep.contents import Point
from hpcdist.sweep.measure import Case, skip_reason
from hpcdist.sweep.options import Options
from hpcdist.sweep.paths import Paths
from hpcdist.sweep.result_files import ResultFiles
from hpcdist.transport.mpi import transport_of
from hpcdist.util.text_files import printable

LIVE_AFTER = 20.0  # seconds after which a sweep without a result file also prints each result as it is measured


class Printer:
    """Prints the report that `files` writes. All ranks call every method, and only rank 0 prints."""

    def __init__(
        self,
        comm: MPI.Intracomm,
        options: Options,
        by_collective: dict[str, Options],
        accelerator: Accelerator | None,
        paths: dict[str, Paths],
        files: ResultFiles,
        began: float,
    ) -> None:
        self.comm = comm
        self.options = options
        self.by_collective = by_collective
        self.accelerator = accelerator
        self.paths = paths
        self.topology = transport_of(comm).topology
        self.report = files.report
        self._files = files
        self._live_from = math.inf if options.json or options.csv else began + LIVE_AFTER
        self._live_lines: list[str] = []  # not printed yet; a short sweep prints only its tables

    def head(self, network: Network, notes: list[str]) -> None:
        """Print the description of the run, and the notes that precede the results."""
        self.echo([*report.head(self.report), *self._notes(network, notes)])

    def begin_collective(self, collective: str) -> None:
        """Open the results of `collective`."""
        if self._streams_table:
            self.echo([*self._heading(collective), *report.WIDE_HEADER])
        else:
            self._live_lines += report.LIVE_HEADER

    def live(self, new: list[record.Record]) -> None:
        """Print `new` results as comments, once the sweep has run for long enough."""
        if not self._streams_table:
            self._live_lines += report.live_rows(new, with_collective=len(self.by_collective) > 1)
        if monotonic() >= self._live_from:
            self.echo(self._live_lines)
            self._live_lines.clear()

    def end_point(self, results: Iterable[record.Record]) -> None:
        """Print the final table's rows for one point, if that table is streamed."""
        if self._streams_table:
            self.echo(map(report.wide_row, results))

    @property
    def _streams_table(self) -> bool:
        """Whether the rows of the final table are printed after each size, in place of comments."""
        return self.options.format == "wide" and self.options.repeat == 1

    def qualified(self, collective: str, algorithm: str) -> str:
        """Return the name of an algorithm for a message, with its collective if several are measured."""
        return f"{collective} {algorithm}" if len(self.by_collective) > 1 else algorithm

    def _heading(self, collective: str) -> list[str]:
        """Return the lines that open the results of a collective, if several are measured."""
        return ["#", report.busbw_line(collective, self.comm.size)] if len(self.by_collective) > 1 else []

    def wrong_results(self, point: Point, cases: Iterable[Case]) -> None:
        """Report those of `cases` whose check has failed."""
        for case in cases:
            if case.bad:
                path = f", path {case.path}" if self.accelerator else ""
                name = self.qualified(point.collective, case.algorithm)
                advice = f"; {case.advice}" if case.advice else ""
                text = f"{name}, {point}, {case.placement}{path}: {case.bad}{advice}"
                self.echo([str(case.bad) if isinstance(case.bad, Exception) else text], err=True)

    def tables(self, failed: set[str]) -> None:
        """Print the final tables. `failed` names the functions that have failed a check."""
        for collective, results in record.grouped(self.report.results, lambda row: row.collective).items():
            flags = [*deviation.flags(results, self.report.machine, self.report.model)]
            lines = []
            if self.options.format == "nccl":
                predictions = report.model(results) if self.options.explain else ()
                lines = [*report.nccl(results), *predictions, *report.runs(results)]
            elif self.options.repeat > 1:
                lines = [*report.WIDE_HEADER, *map(report.wide_row, results)]
            self.echo([*self._heading(collective), *lines, *flags] if lines or flags else ())
        self.echo(report.foot(self.report.results, failed))
        if self.options.explain:
            self.echo(self._explanations())
        if self.report.interrupted:
            self.echo(["# interrupted: only the sizes above were measured"])

    def ranking(self, named: tuple[str, ...]) -> None:
        """Print the fastest algorithm at each size."""
        self.echo(report.fastest_summary(self.report.results, named))

    def summary(self, figure_notes: list[str]) -> None:
        """End the output with the selection table's rules and the files."""
        if self.options.tunes:
            self.echo(report.format_rules(tune.rules(self.report.results, self._files.links)))
        options = self.options
        files = [*filter(None, (options.json, options.csv, options.tune))]
        for figure in filter(None, (options.figure, options.ratios)):
            if self.report.results and not any(f" {figure} " in note for note in figure_notes):
                files += record.figure_paths(figure)
        if files and not (options.study or self._files.write_error):
            self.echo(["#", *report.comment(f"Wrote {', '.join(map(str, files))}")])

    def _notes(self, network: Network, notes: list[str]) -> Iterator[str]:
        """Yield the notes that precede the results, such as the reasons for skipping algorithms and paths."""
        yield from report.comment(f"network: {network}")
        if network.warning:
            yield from report.comment(f"warning: {network.warning}")
        if self.options.tunes and self.comm.size > 1 and (missing := self._unmeasured_defaults()):
            yield from report.comment(
                f"warning: the table may be slower than none, because auto's own choice is not measured; add "
                f"{','.join(missing)} to --algorithms"
            )
        for note in notes:
            yield from report.comment(f"note: {note}")
        skipped = (note for options in self.by_collective.values() for note in self._skipped(options))
        yield from chain.from_iterable(dict.fromkeys(tuple(report.comment(f"note: {note}")) for note in skipped))
        for path, why in next(iter(self.paths.values())).impossible.items():
            yield from report.comment(f"note: path {path} is skipped: {why}")

    def _unmeasured_defaults(self) -> list[str]:
        """Return the algorithms that "auto" runs without a table, and that --algorithms leaves out."""
        nodes = len(set(self.topology))
        missing = set()
        for collective, options in self.by_collective.items():
            if collective == PINGPONG or options.everything:
                continue
            for point, path in product(options.points(), self.paths[collective].taken.values()):
                usual = tune.usual_algorithm(collective, self.comm.size, nodes, point.nbytes, path, self._files.links)
                if usual not in options.names and self.paths[collective].of(usual):
                    missing.add(usual)
        return sorted(missing)

    def _skipped(self, options: Options) -> Iterator[str]:
        """Yield the reasons for skipping algorithms of one collective."""
        points = {(point.dtype, point.op): point for point in options.points()}.values()
        available = self.paths[options.collective]
        if options.library and available.not_library and not available.not_aware:
            yield f"{options.what.library} is only measured through host memory: {available.not_library}"
        for name in options.names:
            for why in dict.fromkeys(skip_reason(name, point) for point in points):
                if why:
                    yield f"{name} is skipped in some cases: {why}"
            if not available.of(name):
                is_own_reason = self.accelerator and is_shared(name)
                label = self.qualified(options.collective, name) if is_own_reason else name
                yield f"{label} is skipped: {available.why_none(name)}"

    def _explanations(self) -> Iterator[str]:
        """Yield the all-reduce that "auto" chooses at each size, by the table from --tune or else by default."""
        table = self._files.selection() if self.options.tunes else None
        for path in dict.fromkeys(self.paths[ALLREDUCE].taken.values()):
            choices = [(self._choice(table, point, path), point) for point in self.by_collective[ALLREDUCE].points()]
            for choice, same in groupby(choices, key=lambda pair: pair[0]):
                first, *others = (point for _, point in same)
                last = f" to {others[-1]}" if others else ""
                yield from report.comment(f"auto, {first}{last}: {choice.algorithm}, because {choice.why}")

    def _choice(self, table: Selection | None, point: Point, path: str) -> Choice:
        memory = HOST if self.accelerator is None else self.accelerator.kind
        what = (point.dtype.name, point.nbytes, memory, path)
        transport = transport_of(self.comm)
        bounced = not self.paths[ALLREDUCE].not_shared
        return resolve(table, self.comm.size, self.topology, *what, bounced, transport.nics, transport.link_rate)

    def echo(self, lines: Iterable[str], err: bool = False) -> None:
        """Print `lines` to standard output, or to standard error."""
        if self.comm.rank == 0:
            with self._files.writing():
                for line in lines:
                    click.echo(printable(line), err=err)
