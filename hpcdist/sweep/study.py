"""A scaling study: one sweep for each of several rank counts of a job, merged into one report."""

from __future__ import annotations

import shlex
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from itertools import count, filterfalse
from pathlib import Path
from typing import cast

import click
from mpi4py import MPI

from hpcdist.device import Accelerator
from hpcdist.functions.failures import UNRETURNED
from hpcdist.mpi.collective_errors import agree, on_root
from hpcdist.mpi.machine import library_name
from hpcdist.sweep import speedups
from hpcdist.sweep.collectives import BLOCKING
from hpcdist.sweep.merge import ONLY_WHOLE_NODES, Outputs, collect
from hpcdist.sweep.options import Options
from hpcdist.sweep.record import Record, labelled
from hpcdist.sweep.report import comment
from hpcdist.sweep.run import Sweep
from hpcdist.sweep.shapes import Shape, as_options, run_on, shapes_of
from hpcdist.sweep.shared_folder import job_label
from hpcdist.transport.mpi import transport_of
from hpcdist.util import atomic_files
from hpcdist.util.atomic_files import copy_into, numbered_folders
from hpcdist.util.shutdown import UNFINISHED
from hpcdist.util.stop_request import StopRequest
from hpcdist.util.storage import exists, matching, patiently
from hpcdist.util.text_files import printable, printable_lines

BY_SIGNAL = 128  # exit codes above this
MOST_MERGES = 3  # a job that is still saving will merge again itself
TABLE = "selection.json"
MAIN_FILES = "scaling.png", "busbw.png", "sweep.csv", "sweep.json", TABLE


class Study:
    """One run of `hpcdist sweep --study`. Each sweep runs on the first ranks, while the others sleep.

    The most nodes come first: after a time limit, a smaller job can add the other counts to the same folder.
    """

    def __init__(self, comm: MPI.Intracomm, options: Options, accelerator: Accelerator | None = None) -> None:
        assert options.study
        self.comm = comm
        self.options = options
        self.accelerator = accelerator
        self.folder = folder = options.study
        self.topology = transport_of(comm).topology
        self.shapes = shapes_of(self.topology, options.nodes, options.ranks, 1 if accelerator else 2)
        self.outputs = Outputs(
            json=folder / "sweep.json",
            csv=folder / "sweep.csv",
            table=folder / TABLE,
            figure=folder / "busbw",
            scaling=folder / "scaling",
            has_all_paths=False,
            baseline=options.baseline,
            speedups=[folder / f"speedup{suffix}" for suffix in speedups.SUFFIXES],
        )
        self.named_outputs = Outputs(options.json, options.csv, options.tune, options.figure, options.ratios)
        self._figure_notes: list[str] = []
        self._merge_notes: list[str] = []
        self._label = ""  # in the names of this job's files, if another job is using the folder
        self.results: list[Record] = []  # of this job
        self._sweeps: list[Sweep] = []

    def run(self) -> int:
        """Run the sweeps until one is stopped, and return the exit code. Collective.

        Raises:
            AgreedError: On all ranks, if a sweep cannot run. The results of the earlier ones have been written.
        """
        with ExitStack() as reserved, labelled(dict(self.options.labels)):
            problem = self._problem() if self.comm.rank == 0 else None
            agree(self.comm, problem is None, problem or "")
            self._label = on_root(self.comm, lambda: reserved.enter_context(job_label(self.folder)))
            if self._label:
                self._echo(f"note: another job is using {self.folder}, so this one's files are named {self._label}")
            else:
                on_root(self.comm, self._keep_other_results)
            return self._run()

    def _keep_other_results(self) -> None:
        """Copy aside the files that the study will replace, unless an earlier study has merged them."""
        files = [file for file in (self.outputs.json, self.outputs.csv, self.outputs.table) if file and exists(file)]
        is_plain = self.outputs.json in files and b'"sweeps"' not in patiently(files[0].read_bytes)
        if files and (is_plain or not self._sweep_files()):
            place = numbered_folders(self.folder)[-1]
            copy_into(place, files)
            self._echo(f"note: the study replaces {', '.join(file.name for file in files)}; a copy was made in {place}")

    def _run(self) -> int:
        self._echo(f"Scaling study on {', '.join(map(str, self.shapes))}")
        code = 0
        left = [*self.shapes]
        with StopRequest() as stop:
            while left and code < BY_SIGNAL:
                sweep_code, is_complete = run_on(self.comm, left[0], partial(self._sweep, left[0], stop))
                code = self.comm.allreduce(max(code, sweep_code, stop.exit_code), MPI.MAX)
                if is_complete:
                    del left[0]
        if not self.comm.bcast(bool(self.results)):
            self._echo("Nothing was measured: " + ("raise the job's time limit" if left else "see the notes above"))
            return code or 1
        if left:
            self._echo(f"To finish the study, run it again with the same folder and {as_options(left)}")
        for note in self._merge_notes:
            self._echo(note)
        if self._figure_notes:
            click.echo(printable_lines(*self._figure_notes))
        if self.comm.rank == 0:
            self._print_files()
        return code

    def _print_files(self) -> None:
        speedup_files = [file.name for file in self.outputs.speedups if self.options.baseline]
        names = [name for name in (*speedup_files, *MAIN_FILES) if exists(self.folder / name)]
        self._echo(f"The results are in {self.folder}: {', '.join(names)}")
        if TABLE in names:
            if not all(shape.is_whole for shape in self.shapes):
                self._echo(ONLY_WHOLE_NODES)
            table = printable(shlex.quote(str(self.folder / TABLE)))
            click.echo(f"# To use the table: export HPCDIST_SELECTION={table}")

    def _problem(self) -> str | None:
        if problem := self.options.problem_with_files() or self._options_for(self.shapes[0]).problem_with_files():
            return problem
        try:
            heads, _, _ = collect(self._sweep_files(), lambda note: None)
        except (OSError, ValueError) as error:
            return f"{error}; the study merges all sweeps in its folder, so move that file away"
        try:
            speedups.require_known(self.options.baseline, self.options.labels, self._names())
        except ValueError as error:
            return str(error)
        for head in heads:
            if (other := head["machine"].get("mpi")) and other != library_name():
                return (
                    f"{self.folder} has results from {other}, which the study would merge with those of "
                    f"{library_name()}; give --study, or OUT of a job script, a new folder"
                )
        if heads:
            self._echo(f"note: the earlier results in {self.folder} are kept, unless they are measured again")
        return None

    def _names(self) -> set[str]:
        """Return the algorithms that the study can compare."""
        sweeps = [each.sensible(self.topology) for each in self.options.by_collective()]
        return {name for each in sweeps for name in each.names if name != each.what.nonblocking}

    def _sweep(self, shape: Shape, stop: StopRequest, comm: MPI.Intracomm) -> tuple[int, bool]:
        """Sweep the ranks `comm` of `shape`. Return the exit code, and whether the sweep has reached its end."""
        options = self._runnable(self._options_for(shape), shape)
        if not options:
            return 0, True
        sweep = Sweep(comm, options, self.accelerator, self._merge)
        if self._sweeps:
            sweep.reject(self._sweeps[-1].failed)
        on_root(comm, partial(self._set_aside, cast("Path", options.json)))
        UNFINISHED[self._retract_before_abort] = ""
        code = sweep.run(stop)
        del UNFINISHED[self._retract_before_abort]
        problem = self._retract(sweep.failed)
        agree(comm, not problem, problem)
        self.results += sweep.results
        self._sweeps.append(sweep)
        return code, not sweep.report.interrupted

    def _retract(self, failed: set[str]) -> str:
        """Take the `failed` functions out of the earlier sweeps' comparisons. Return any error of writing that."""
        return max((sweep.retract(failed) for sweep in self._sweeps), default="")

    def _retract_before_abort(self) -> None:
        self._retract(UNRETURNED)

    def _set_aside(self, path: Path) -> None:
        """Copy any earlier sweep to another name, under which it is still merged."""
        if not exists(path):
            return
        names = (path.with_name(path.name.replace("-", f"-earlier-{number}-", 1)) for number in count(1))
        atomic_files.write_text(next(filterfalse(exists, names)), patiently(path.read_text))

    def _options_for(self, shape: Shape) -> Options:
        number, unit = (shape.nodes, "nodes") if shape.is_whole else (shape.ranks, "ranks")
        stem = self.folder / "-".join(filter(None, (str(number), self._label, unit)))
        options = replace(self.options, json=stem.with_suffix(".json"), figure=stem, csv=None, tune=None, ratios=None)
        return replace(options, splits_node=not shape.is_whole)

    def _runnable(self, options: Options, shape: Shape) -> Options | None:
        """Leave out the named algorithms that have run on the first shape, but do not exist for this one."""
        if shape == self.shapes[0]:
            return options
        topology = [self.topology[rank] for rank in shape.members(self.topology)]
        missing = set()
        for single in options.by_collective():
            for name in () if single.everything else single.with_messages:
                try:
                    single.schedule(name, topology)
                except ValueError as error:
                    self._echo(f"note: {name} is skipped on {shape}: {error}")
                    missing |= {name, BLOCKING + name}
        kept = tuple(name for name in options.algorithms if name not in missing)
        options = replace(options, algorithms=kept, skipped=tuple(sorted({*options.algorithms} & missing)))
        return None if all(single.nothing_to_measure for single in options.by_collective()) else options

    def _sweep_files(self) -> tuple[Path, ...]:
        return (*matching(self.folder, "*-nodes.json"), *matching(self.folder, "*-ranks.json"))

    def _merge(self, figures: bool) -> None:
        """Write the figures, or else the tables, for all sweeps in the folder.

        If another job has saved meanwhile, these outputs may have replaced newer ones, so they are written again.
        """
        written = None
        for _ in range(MOST_MERGES):
            files = self._sweep_files()
            self._merge_notes.clear()
            heads, records, owners = collect(files, self._merge_notes.append)
            if not files or records == written:
                return
            if figures:
                self._figure_notes = self.outputs.draw(heads, records) + self.named_outputs.draw(heads, records)
            else:
                self.outputs.write_tables(heads, records, owners)
                self.named_outputs.write_tables(heads, records, owners)
            written = records

    def _echo(self, text: str) -> None:
        if self.comm.rank == 0:
            click.echo(printable_lines(*comment(text)))
