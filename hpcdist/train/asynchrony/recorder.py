"""Turn what the parameter servers send to rank 0 into steps for the `Reporter`, and into the decision log.

The decision log, `decisions.jsonl`, records which worker updates the servers merged, and in which order, so that
`--replay` can reproduce the run.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any

import numpy as np

from hpcdist.errors import AgreedError, DivergedError
from hpcdist.mpi.collective_errors import Failure
from hpcdist.train.asynchrony.merged import MergedModel
from hpcdist.train.asynchrony.messages import Line, Notice, PartitionSnapshot, WorkerUpdate
from hpcdist.train.asynchrony.presets import GRADIENTS
from hpcdist.train.output import progress
from hpcdist.train.output.log import Row
from hpcdist.train.output.results import DECISIONS
from hpcdist.train.reporter import Reporter
from hpcdist.util.appended_file import AppendedFile
from hpcdist.util.paths import GivenPath


class RemoteRecorder:
    """Forwards a parameter server's log lines and state snapshots to rank 0, which writes all output files.

    Every parameter server except rank 0 uses one.
    """

    complete = True

    def __init__(self, send: Callable[[int, Any], None]) -> None:
        self._send = send

    def take(self, message: Line | PartitionSnapshot) -> None:
        """Send rank 0 a snapshot of a server's parameters, or a log line about which updates the server merged."""
        self._send(0, message)

    def record_merge(self, part: int, updates: object) -> None:
        """Do nothing: only the server on rank 0 logs the loss and accuracy that workers send with their updates."""


class RunRecorder:
    """The `asynchrony.server.Recorder` of rank 0. Its methods do not raise, but store their errors in `error`.

    Args:
        state: Receives the snapshots and the decisions.
        reporter: Logs, saves and evaluates `state`.
        parts: Number of parameter partitions.

    Attributes:
        error: The first error that should end the run, or None.
    """

    def __init__(self, state: MergedModel, reporter: Reporter, parts: int) -> None:
        self._state = state
        self._reporter = reporter
        self._part_count = parts
        self._rate_factor = 1.0 if state.config.waits.sends == GRADIENTS else state.config.waits.inner
        self._warnings: set[str] = set()
        self._snapshots: dict[int, PartitionSnapshot] = {}  # the latest of each partition
        self.error: AgreedError | None = None
        self._file = AppendedFile(GivenPath(state.config.out) / DECISIONS, "".join(state.decisions).encode())
        self._row: Row | None = None  # held back, so that an evaluation can be added to it
        self._sums = np.zeros(3)  # samples, loss sum and correct predictions since the last row
        self._samples = state.samples_seen  # in the rows so far
        self._since = time.perf_counter()
        self._reported = time.monotonic()

    @property
    def complete(self) -> bool:
        """Whether all parameter servers have sent the final snapshots of their parameters."""
        return len(self._snapshots) == self._part_count and all(part.last for part in self._snapshots.values())

    def guarded(self, action: Callable[[], object]) -> None:
        """Call `action`, and store its error."""
        try:
            action()
        except (OSError, AgreedError) as error:
            agreed = error if isinstance(error, AgreedError) else Failure.of(error, str(error)).as_error()
            self.error = self.error or agreed

    def take(self, message: Line | PartitionSnapshot) -> None:
        """Append a line to the decision log, or take a snapshot, after which a checkpoint or evaluation may be due."""
        if isinstance(message, Notice):
            if message.text not in self._warnings:
                self._warnings.add(message.text)
                self._reporter.note(message.text)
            return
        if isinstance(message, Line):
            self.guarded(lambda: self._write(message.text))
            return
        self._snapshots[message.part] = message
        if len(self._snapshots) == self._part_count:
            self.guarded(self._report_snapshots)

    def _write(self, text: str) -> None:
        self._state.decisions.append(text + "\n")
        self._file.append(f"{text}\n".encode())

    def record_merge(self, part: int, updates: Sequence[WorkerUpdate]) -> None:
        """Add the loss and accuracy of the worker updates that a server has just merged to the training log.

        Every partition of the parameters receives the same statistics, so they are counted only if `part` is 0.
        """
        if part:
            return
        self._sums += np.sum([(update.samples, update.loss, update.correct) for update in updates], axis=0)
        if self._sums[0] >= self._state.config.batch:
            self._begin_row()

    def _begin_row(self) -> None:
        """Log the row that was held back, and make one of the updates since then."""
        state, config = self._state, self._state.config
        if self._row:
            self._reporter.log(self._row)
            if time.monotonic() - self._reported >= progress.INTERVAL:
                self._reported = time.monotonic()
                self._reporter.progress()
        samples, loss, correct = self._sums.tolist()
        self._sums[...] = 0
        settings = config.policy_for(state.epoch_samples).at(self._samples // config.batch, self._samples)
        rate = settings.rate * self._rate_factor
        self._samples += int(samples)
        now = time.perf_counter()
        step = self._samples // config.batch
        epoch = max(0, min(self._samples, config.total_samples(state.epoch_samples)) - 1) // state.epoch_samples + 1
        self._row = Row(step, epoch, loss / samples, correct / samples, rate, int(samples), now - self._since)
        self._since = now
        if not math.isfinite(self._row.loss):
            self.error = DivergedError(
                f"the loss became {self._row.loss} after {self._samples} samples: training diverged; lower "
                f"--learning-rate, or raise --warmup ({config.warmup} steps)"
            )

    def _report_snapshots(self) -> None:
        state = self._state
        before = state.samples_seen
        state.update([self._snapshots[number] for number in range(self._part_count)])
        every = state.config.eval_every * state.config.batch or state.epoch_samples
        end = state.config.total_samples(state.epoch_samples)
        is_due = state.samples_seen // every > before // every or before < end <= state.samples_seen
        row = None
        if is_due or self.complete:
            if self._sums[0]:
                self._begin_row()
            row, self._row = self._row, None
        state.last = row if is_due else None
        self._reporter.after_step(row, stopping=self.complete)

    def close(self) -> None:
        """Close the decision log, after appending the digest of the final parameters if those have arrived."""
        with closing(self._file):
            if self.complete:
                self._write(f'{{"digest": "{self._state.digest}"}}')
            self._file.sync()
