"""A scaling study: one sweep for each of several node counts of a job, merged into one report."""

from __future__ import annotations

import shlex
from dataclasses import replace
from itertools import count, filterfalse
from pathlib import Path

import click
from mpi4py import MPI

from hpcdist.device import Accelerator
from hpcdist.errors import AgreedError
from hpcdist.mpi.collective_errors import agree
from hpcdist.mpi.machine import library_name
from hpcdist.mpi.world import sleeping_barrier
from hpcdist.sweep.interrupt import Interrupt
from hpcdist.sweep.merge import Outputs, collect
from hpcdist.sweep.options import Options
from hpcdist.sweep.report import comment
from hpcdist.sweep.run import Sweep
from hpcdist.transport.mpi import transport_of
from hpcdist.util import atomic_files
from hpcdist.util.sizes import plural
from hpcdist.util.storage import exists, matching, patiently

EVERY_COUNT_UP_TO = 8
IDLE_PAUSE = 0.1  # seconds between the polls of a rank that takes no part; virtual hosts share their cores
BY_SIGNAL = 128  # exit codes above this
TABLE = "selection.json"
MAIN_FILES = "scaling.png", "busbw.png", "sweep.csv", "sweep.json", TABLE


def node_counts(nodes: int, least: int) -> list[int]:
    """Return the default node counts from `least` to `nodes`. Halfway between two powers of two lies one more."""
    counts = {nodes, *range(least, EVERY_COUNT_UP_TO)}
    power = EVERY_COUNT_UP_TO
    while power < nodes:
        counts |= {power, power + power // 2}
        power *= 2
    return sorted(number for number in counts if number <= nodes)


class Study:
    """One run of `hpcdist sweep --study`. Each sweep runs on the first nodes, while the other ranks sleep.

    The most nodes come first: after a time limit, a smaller job can add the other counts to the same folder.
    """

    def __init__(self, comm: MPI.Intracomm, options: Options, accelerator: Accelerator | None = None) -> None:
        assert options.study
        self.comm = comm
        self.options = options
        self.accelerator = accelerator
        self.folder = folder = options.study
        self.topology = transport_of(comm).topology
        least = 1 if accelerator or self.topology.count(0) > 1 else 2
        self.counts = sorted(set(options.nodes or node_counts(max(self.topology) + 1, least)), reverse=True)
        self.outputs = Outputs(
            json=folder / "sweep.json",
            csv=folder / "sweep.csv",
            table=folder / TABLE,
            figure=folder / "busbw",
            scaling=folder / "scaling",
            has_all_paths=False,
        )
        self.named_outputs = Outputs(options.json, options.csv, options.tune, options.figure, options.ratios)
        self._figure_notes: list[str] = []
        self._has_results = False

    def run(self) -> int:
        """Run the sweeps until one is stopped, and return the exit code. Collective.

        Raises:
            AgreedError: On all ranks, if a sweep cannot run. The results of the earlier ones have been written.
        """
        problem = self._problem() if self.comm.rank == 0 else None
        agree(self.comm, problem is None, problem or "")
        self._echo(f"Scaling study, node counts: {', '.join(map(str, self.counts))} (override: --nodes)")
        code = 0
        left = [*self.counts]
        with Interrupt(self.comm) as interrupt:
            while left and code < BY_SIGNAL:
                sweep_code, is_complete = self._sweep(left[0], interrupt)
                code = max(code, sweep_code)
                if is_complete:
                    del left[0]
        if not self.comm.bcast(self._has_results):
            self._echo("Nothing was measured: " + ("raise the job's time limit" if left else "see the notes above"))
            return code or 1
        if left:
            self._echo(f"To finish the study, run it again with the same folder and --nodes {','.join(map(str, left))}")
        if self._figure_notes:
            click.echo("\n".join(self._figure_notes))
        if self.comm.rank == 0:
            self._print_files()
        return code

    def _print_files(self) -> None:
        names = [name for name in MAIN_FILES if exists(self.folder / name)]
        self._echo(f"The results are in {self.folder}: {', '.join(names)}")
        if TABLE in names:
            click.echo(f"# To use the table: export HPCDIST_SELECTION={shlex.quote(str(self.folder / TABLE))}")

    def _problem(self) -> str | None:
        nodes = max(self.topology) + 1
        if self.counts[0] > nodes:
            return f"--nodes must be at most the job's {plural(nodes, 'node')}, got {self.counts[0]}"
        if problem := self.options.problem_with_files() or self._options_for(nodes).problem_with_files():
            return problem
        try:
            heads, _, _ = collect(self._sweep_files())
        except (OSError, ValueError) as error:
            return f"{error}; the study merges all sweeps in its folder, so move that file away"
        if heads:
            self._echo(f"note: the earlier results in {self.folder} are kept, unless they are measured again")
        for other in sorted({str(head["machine"].get("mpi")) for head in heads} - {library_name()}):
            self._echo(f"warning: some of them are from {other}; give each MPI library a folder of its own")
        return None

    def _sweep(self, nodes: int, interrupt: Interrupt) -> tuple[int, bool]:
        """Sweep the first `nodes` nodes. Return the exit code, and whether the sweep has reached its end."""
        takes_part = self.topology[self.comm.rank] < nodes
        comm = MPI.Intracomm(self.comm.Split(int(takes_part), self.comm.rank))
        code = 0
        is_complete = True
        problem = None
        if takes_part and (options := self._runnable(self._options_for(nodes), nodes)):
            try:
                sweep = Sweep(comm, options, self.accelerator, self._merge)
                if comm.rank == 0:
                    self._set_aside(nodes)
                code = sweep.run(interrupt)
                self._has_results |= bool(sweep.report.results)
                is_complete = not sweep.report.interrupted
            except AgreedError as error:
                problem = f"on {plural(nodes, 'node')}: {error}"
        comm.Free()
        sleeping_barrier(self.comm, IDLE_PAUSE)
        problem, is_complete = self.comm.bcast((problem, is_complete))
        if problem:
            raise AgreedError(problem)
        return self.comm.allreduce(max(code, interrupt.exit_code), MPI.MAX), is_complete

    def _set_aside(self, nodes: int) -> None:
        """Copy an earlier sweep of `nodes` nodes to another name, under which it is still merged."""
        path = self.folder / f"{nodes}-nodes.json"
        if exists(path):
            names = (self.folder / f"{nodes}-earlier-{number}-nodes.json" for number in count(1))
            atomic_files.write_text(next(filterfalse(exists, names)), patiently(path.read_text))

    def _options_for(self, nodes: int) -> Options:
        stem = self.folder / f"{nodes}-nodes"
        return replace(self.options, json=stem.with_suffix(".json"), figure=stem, csv=None, tune=None, ratios=None)

    def _runnable(self, options: Options, nodes: int) -> Options | None:
        """Leave out the named algorithms that have run on the most nodes, but do not exist for this many."""
        if nodes == self.counts[0]:
            return options
        topology = [node for node in self.topology if node < nodes]
        missing = set()
        for single in options.by_collective():
            for name in () if single.everything else single.with_messages:
                try:
                    single.schedule(name, topology)
                except ValueError as error:
                    self._echo(f"note: {name} is skipped on {plural(nodes, 'node')}: {error}")
                    missing.add(name)
        options = replace(options, algorithms=tuple(name for name in options.algorithms if name not in missing))
        return None if all(single.nothing_to_measure for single in options.by_collective()) else options

    def _sweep_files(self) -> tuple[Path, ...]:
        return tuple(matching(self.folder, "*-nodes.json"))

    def _merge(self, figures: bool) -> None:
        """Write the figures, or else the tables, for all sweeps in the folder."""
        files = self._sweep_files()
        if not files:
            return
        heads, records, owners = collect(files)
        if figures:
            self._figure_notes = self.outputs.draw(heads, records) + self.named_outputs.draw(heads, records)
        else:
            self.outputs.write_tables(heads, records, owners)
            self.named_outputs.write_tables(heads, records, owners)

    def _echo(self, text: str) -> None:
        if self.comm.rank == 0:
            click.echo("\n".join(comment(text)))
