"""The output of asynchronous training, written by rank 0: logs, test results and checkpoints.

Besides the training log there is a decision log, `decisions.jsonl`. It records which worker updates the parameter
servers merged, and in which order, so that `--replay` can reproduce the run.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import numpy as np
import xxhash
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.asynchrony.messages import Line, Snapshot, Update
from hpcdist.asynchrony.shard import PARAMETERS
from hpcdist.checkpoint import Store, committed
from hpcdist.checkpoint.layout import step_of
from hpcdist.data.dataset import Dataset
from hpcdist.errors import AgreedError
from hpcdist.models import Model
from hpcdist.models.model import views
from hpcdist.train.accuracy import Evaluator, rmse_of, whole_model_pass
from hpcdist.train.asynchronous.roles import stored_name
from hpcdist.train.best import BestCheckpoint
from hpcdist.train.config import Config
from hpcdist.train.config_warnings import outcome_warnings
from hpcdist.train.inputs import data_metadata
from hpcdist.train.log import Row, Scores
from hpcdist.train.loop import Outcome
from hpcdist.train.results import Results
from hpcdist.train.state import model_metadata, untrained_arrays
from hpcdist.train.training_state import Execution

CALIBRATION_BATCHES = 32
DECISIONS = "decisions.jsonl"
LINES, MERGES = "decisions", "merges"  # checkpoint keys: decision log; (version, samples) of each partition


class RunRecorder:
    """Logs, evaluates and checkpoints an asynchronous run on rank 0. Implements `asynchrony.server.Recorder`.

    Each parameter server owns partitions (contiguous slices) of the parameters and sends snapshots of them here. The
    methods that servers call do not raise. They store errors in `error` instead.

    Args:
        config: The run's settings.
        model: The model being trained.
        data: The open data set.
        execution: The rank and thread counts, which are stored in checkpoints and the summary.
        results: The writer of the output directory's files.
        store: A checkpoint store that only this rank writes to.
        parts: Number of parameter partitions.
        seen: Number of samples that had been trained on before the run was resumed; 0 for a new run.
        text: The initial text of the decision log, which records the updates that servers merge: the lines restored
            from a checkpoint, followed by a new header line.

    Attributes:
        parts: The latest snapshot of each partition.
        error: The error that should end the run, or "".
        tested: The test scores of the latest evaluation.
    """

    def __init__(
        self,
        config: Config,
        model: Model,
        data: Dataset,
        execution: Execution,
        results: Results,
        store: Store,
        parts: int,
        seen: int,
        text: str,
    ) -> None:
        self._config, self._model, self._data, self._execution = config, model, data, execution
        self._results, self._store, self._count = results, store, parts
        self.parts: dict[int, Snapshot] = {}
        self.error = ""
        self.tested = Scores(math.nan, math.nan)
        self._evaluator = Evaluator(MPI.COMM_SELF, config, model, data)
        self._best = BestCheckpoint(MPI.COMM_SELF, config, "validation" in data.sizes, seen > 0)
        self._file = open(results.directory / DECISIONS, "w", encoding="utf-8", buffering=1)  # noqa: SIM115, kept open
        self._file.write(text)
        self._lines = [text]
        self._row: Row | None = None  # not logged yet
        self._sums = np.zeros(3)  # samples, loss sum and correct predictions since the last row
        self._since, self._seen, self._tested, self._saved = time.perf_counter(), seen, seen, seen

    # --- server callbacks ---

    def take(self, message: Line | Snapshot) -> None:
        """Handle a message from a parameter server.

        A `Line` is appended to `decisions.jsonl`, the log for `--replay`. A `Snapshot` of the server's parameters is
        stored, and the model is then evaluated or checkpointed if that is due.
        """
        try:
            if isinstance(message, Line):
                self._write(message.text)
            else:
                self.parts[message.part] = message
                if len(self.parts) == self._count:
                    self._evaluate_and_save()
        except (OSError, AgreedError) as error:
            self.error = self.error or str(error)

    def _write(self, text: str) -> None:
        self._lines.append(text + "\n")
        self._file.write(text + "\n")

    def learnt(self, part: int, updates: Sequence[Update]) -> None:
        """Add the loss and accuracy of the worker updates that a server has just merged to the training log.

        Every partition of the parameters receives the same statistics, so they are counted only if `part` is 0.
        """
        if part:
            return
        self._sums += np.sum([(update.samples, update.loss, update.correct) for update in updates], axis=0)
        if self._sums[0] >= self._config.batch:
            self._log()
            self._row = self._new_row()
            if not math.isfinite(self._row.loss):
                self.error = (
                    f"the loss became {self._row.loss} after {self._seen} samples: training diverged; lower "
                    f"--learning-rate, or raise --warmup ({self._config.warmup} steps)"
                )

    def _new_row(self) -> Row:
        samples, loss, correct = self._sums.tolist()
        self._seen += int(samples)
        now, self._sums = time.perf_counter(), np.zeros(3)
        seconds, self._since = now - self._since, now
        epoch = min(self._config.epochs, max(0, self._seen - 1) // self._data.sizes["train"] + 1)
        rate = self._config.policy_for(self._data.sizes["train"]).at(self.step, self._seen).rate
        return Row(self.step, epoch, loss / samples, correct / samples, rate, int(samples), seconds)

    def _log(self) -> None:
        """Write the pending row of the training log. Each row is held back so that test results can be added to it."""
        if self._row:
            self._results.add(self._row)
        self._row = None

    @property
    def step(self) -> int:
        """The current training step: the number of samples in all merged worker updates, divided by the batch size."""
        return self._seen // self._config.batch

    # --- full model state ---

    @property
    def complete(self) -> bool:
        """Whether all parameter servers have sent the final snapshots of their parameters."""
        return len(self.parts) == self._count and all(part.last for part in self.parts.values())

    def _evaluate_and_save(self) -> None:
        """Evaluate the servers' latest parameters if an epoch has ended, and write a checkpoint if one is due."""
        seen, epoch = min(part.seen for part in self.parts.values()), self._data.sizes["train"]
        if self.complete or seen // epoch > self._tested // epoch:
            self._tested = seen
            self._calibrate()
            run = whole_model_pass(self._model, self.whole(PARAMETERS))
            scores = {split: self._evaluator(split, run) for split in self._evaluator.splits}
            self.tested = scores["test"]
            if not math.isfinite(self.tested.loss):
                raise AgreedError(f"the test loss is {self.tested.loss}")
            self._best.consider(seen // self._config.batch, scores, lambda: (self.state_dict(), self.metadata()))
            if self._sums[0]:
                self._log()
                self._row = self._new_row()
            if self._row:
                self._row = self._row.with_scores(scores)
            self._log()
        every = self._config.checkpoint_every * self._config.batch
        if (self.complete or (every and seen // every > self._saved // every)) and seen > self._saved:
            self.save()

    def _calibrate(self) -> None:
        """Compute the model's buffers for the servers' parameters. The workers' own buffers are not sent."""
        if self._model.buffers:
            count, batch = self._data.sizes["train"], self._config.batch
            chosen = np.random.default_rng(0).permutation(count)[: CALIBRATION_BATCHES * batch]
            parts = np.array_split(chosen, max(1, len(chosen) // batch))
            self._model.calibrate(self.whole(PARAMETERS), (self._data.read("train", each) for each in parts))

    def save(self) -> None:
        """Write a checkpoint of the latest state that the parameter servers have sent.

        Raises:
            AgreedError: The checkpoint cannot be written.
        """
        seen = min(part.seen for part in self.parts.values())
        self._saved = seen
        self._calibrate()
        self._results.log.sync()
        self._store.wait()
        taken = [step_of(path.name) for path in committed(self._store.directory)]  # the run may end within a step
        self._store.save(max(seen // self._config.batch, 1 + max(taken, default=0)), self.state_dict(), self.metadata())

    def whole(self, name: str) -> NDArray[Any]:
        """Return the state array `name` for the full model, by concatenating the slices that the servers have sent."""
        return np.concatenate([self.parts[part].arrays[name] for part in range(self._count)])

    def state_dict(self) -> dict[str, NDArray[Any]]:
        """Return the arrays to checkpoint: per-layer parameters and server state, and the text of `decisions.jsonl`."""
        found: dict[str, NDArray[Any]] = {LINES: np.frombuffer("".join(self._lines).encode(), np.uint8)}
        for name in self.parts[0].arrays:
            values, full = self.whole(name), stored_name(name)
            whole = values.size == self._model.size
            found |= (
                {f"{full}/{layer}": part for layer, part in views(values, self._model.shapes).items()}
                if whole
                else {full: values}
            )
        return found | untrained_arrays(self._model)

    def metadata(self) -> dict[str, Any]:
        """Return the checkpoint metadata: the position in the data, the data set's digest and the settings.

        It also has the version and the sample count of each server-owned slice of the parameters.
        """
        parts = [self.parts[number] for number in range(self._count)]
        epoch, place = divmod(min(part.seen for part in parts), self._data.sizes["train"])
        return {
            "position": {"epoch": epoch, "samples_in_epoch": place},
            **data_metadata(self._data),
            "configuration": self._config.lasting(),
            "execution": asdict(self._execution),
            **model_metadata(self._model),
            MERGES: [[part.version, part.seen] for part in parts],
        }

    @property
    def digest(self) -> str:
        """The xxHash64 digest of the parameters, for comparing runs bit for bit."""
        return xxhash.xxh64_hexdigest(self.whole(PARAMETERS).data)

    def end(self, found: dict[str, Any]) -> Outcome:
        """Wait for the final checkpoint, and write `summary.json` or, if the run stopped early, `stopped.json`.

        Args:
            found: Additional entries for the summary.

        Raises:
            OSError, AgreedError: The results or the checkpoint cannot be written.
        """
        seen, whole = min(part.seen for part in self.parts.values()), self._data.sizes["train"]
        finished = seen >= self._config.epochs * whole
        self._store.wait()
        results = (*self.tested, rmse_of(self._data, self._model, self.tested.loss)) if finished else ()
        outcome = Outcome(finished, self.step, *results)
        if finished:
            for warning in outcome_warnings(self._config, self._data, self.tested.loss, self.tested.accuracy):
                self._results.note(warning)
            if self._best.record:
                self._results.note(self._best.describe())
            numbers = {**asdict(outcome), "best": self._best.record, **found, "digest": self.digest}
            self._results.finish(numbers, self.metadata(), whole)
        else:
            self._results.stop(asdict(outcome))
        return outcome

    def close(self) -> None:
        """Close the output files.

        If the final parameters have arrived, first append their digest to `decisions.jsonl`.
        """
        if self.complete:
            self._write(f'{{"digest": "{self.digest}"}}')
        self._file.close()
        self._results.close()
