"""The files that a sweep writes while it runs: its results, the selection table and the figures."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from time import monotonic

from mpi4py import MPI

from hpcdist.collectives.choose.table import Selection
from hpcdist.errors import AgreedError
from hpcdist.schedule import cost
from hpcdist.sweep import record, tune
from hpcdist.sweep.options import Options

REDRAW = 15.0  # the least seconds between two versions of the figures
DRAWING_SHARE = 0.1  # the most of its time that a sweep spends on figures that it will replace


class ResultFiles:
    """Writes `report` to the files that `options` name. Only rank 0 writes; see `Sweep` for `on_save`.

    Attributes:
        links: The description of the network for the selection table.
        is_finished: Whether the sweep has ended. Until then, the JSON file calls it interrupted.
        write_error: The first error of an output, on rank 0.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        options: Options,
        report: record.Report,
        model: cost.Model,
        on_save: Callable[[bool], object],
        began: float,
    ) -> None:
        self.comm = comm
        self.options = options
        self.report = report
        self.model = model
        self.links = tune.links_of(report.machine)
        self.is_finished = False
        self.write_error = ""
        self._is_root = comm.rank == 0  # a study may write again after it has freed `comm`
        self._on_save = on_save
        self._next_drawing = began + REDRAW

    @property
    def is_drawing_due(self) -> bool:
        """Whether the figures are old enough to be replaced."""
        return monotonic() >= self._next_drawing

    @contextmanager
    def writing(self, *targets: object) -> Iterator[None]:
        """Keep an error of rank 0's outputs for `agree_on_writes`, because the other ranks continue."""
        try:
            yield
        except (OSError, ValueError) as error:  # a study also reads the files that it merges
            where = self.options.study or " or ".join(map(str, filter(None, targets)))
            problem = f"the results cannot be written to {where if targets else 'standard output'}: {error}"
            self.write_error = self.write_error or problem

    def agree_on_writes(self) -> None:
        """Raise `AgreedError` on all ranks if an output of rank 0 has failed. Collective."""
        if problem := self.comm.bcast(self.write_error):
            raise AgreedError(problem)

    def save(self) -> None:
        """Write the JSON, CSV and selection table files. Called after every size, so that results survive a kill."""
        if not self._is_root:
            return
        options = self.options
        with self.writing(options.json, options.csv, options.tune):
            if options.json:
                self._write_json(options.json)
            if options.csv:
                record.write_csv(options.csv, self.report.results)
            if options.tune:
                self.selection().write(options.tune)
            self._on_save(False)

    def _write_json(self, path: Path) -> None:
        """Write the JSON results. If a signal arrives meanwhile, write them again to mark them as interrupted."""
        interrupted = self.report.interrupted
        record.write_json(path, replace(self.report, interrupted=interrupted or not self.is_finished))  # for a kill
        if interrupted != self.report.interrupted:
            record.write_json(path, self.report)

    def mark_interrupted(self) -> None:
        """Mark the JSON results as interrupted. Runs in the signal handler, because a kill may follow at once."""
        self.report.interrupted = True
        if self.comm.rank == 0 and self.options.json:
            with suppress(OSError):  # the next regular write raises the error, outside the signal handler
                record.write_json(self.options.json, self.report)

    def selection(self) -> Selection:
        """Return the selection table for the results so far."""
        provenance = {
            "command": shlex.join(self.report.command),
            "machine": self.report.machine,
            "date": self.report.start_time,
        }
        return Selection(
            tune.rules(tune.with_paths(self.report.results, self.report.config), self.links),
            self.model,
            provenance,
            str(self.options.tune or "the study's table"),
        )

    def draw(self) -> list[str]:
        """Write the figures, and return the notes on those that have no data."""
        files = self.options.figure, self.options.ratios
        if not (self._is_root and any(files) and self.report.results):
            return []
        began = monotonic()
        from hpcdist.sweep import figure  # matplotlib takes longer to import than a small sweep to run

        notes = []
        with self.writing(*files):
            self._on_save(True)
            notes = figure.write(self.report.results, *files, record.gpus_of([self.report.machine]))
        self._next_drawing = monotonic() + max(REDRAW, (monotonic() - began) / DRAWING_SHARE)
        return notes
