"""What the first server keeps of a run whose ranks do not step together: log, decisions, tests, checkpoints."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

import numpy as np
import xxhash
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.asynchrony.messages import Line, Snapshot, Update
from hpcdist.asynchrony.shard import PARAMETERS
from hpcdist.checkpoint import Store
from hpcdist.data.dataset import Dataset
from hpcdist.errors import AgreedError
from hpcdist.models import Model
from hpcdist.models.model import views
from hpcdist.train.accuracy import judge
from hpcdist.train.asynchronous.roles import stored_name
from hpcdist.train.config import Config
from hpcdist.train.log import Row
from hpcdist.train.loop import Outcome
from hpcdist.train.results import Results
from hpcdist.train.trainer import Execution

DECISIONS = "decisions.jsonl"
LINES, MERGES = "decisions", "merges"  # in checkpoints: the log; version and samples of each part


class RunRecorder:
    """See `asynchrony.server.Recorder`. It raises nothing: what goes wrong is its `trouble`.

    Args:
        config: The settings.
        model: Whose parameters they are.
        data: Open.
        execution: How it runs.
        results: Where to log.
        store: Of checkpoints, of this rank alone.
        parts: How many parts the parameters have.
        seen: Samples merged before this start.
        text: The log of decisions before it, and the line that begins it.

    Attributes:
        parts: What there is of each.
        trouble: Why the run should end.
        tested: Loss and accuracy on the test set, when last looked at.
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
        self.trouble = ""
        self.tested = (math.nan, math.nan)
        self._file = open(results.directory / DECISIONS, "w", encoding="utf-8", buffering=1)  # noqa: SIM115, kept open
        self._file.write(text)
        self._lines = [text]
        self._row: Row | None = None  # not logged yet
        self._sums = np.zeros(3)  # samples, losses and right answers since the last row
        self._since, self._seen, self._tested, self._saved = time.perf_counter(), seen, seen, seen

    # --- what servers say ---

    def take(self, message: Line | Snapshot) -> None:
        """See `asynchrony.server.Recorder`."""
        try:
            if isinstance(message, Line):
                self._write(message.text)
            else:
                self.parts[message.part] = message
                if len(self.parts) == self._count:
                    self._look()
        except (OSError, AgreedError) as error:
            self.trouble = self.trouble or str(error)

    def _write(self, text: str) -> None:
        self._lines.append(text + "\n")
        self._file.write(text + "\n")

    def learnt(self, part: int, updates: Sequence[Update]) -> None:
        """See `asynchrony.server.Recorder`: the first part stands for all."""
        if part:
            return
        self._sums += np.sum([(update.samples, update.loss, update.correct) for update in updates], axis=0)
        if self._sums[0] >= self._config.batch:
            self._log()
            self._row = self._new_row()
            if not math.isfinite(self._row.loss):
                self.trouble = (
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
        """Log the row that waited for a test that may come with it."""
        if self._row:
            self._results.add(self._row)
        self._row = None

    @property
    def step(self) -> int:
        """Whole batches that were merged."""
        return self._seen // self._config.batch

    # --- the state as a whole ---

    @property
    def complete(self) -> bool:
        """Whether nothing more will come."""
        return len(self.parts) == self._count and all(part.last for part in self.parts.values())

    def _look(self) -> None:
        """Test and save what there is, if that is due."""
        seen, epoch = min(part.seen for part in self.parts.values()), self._data.sizes["train"]
        if self.complete or seen // epoch > self._tested // epoch:
            self._tested = seen
            self.tested = judge(MPI.COMM_SELF, self._model, self.whole(PARAMETERS), self._data)
            if self._sums[0]:
                self._log()
                self._row = self._new_row()
            if self._row:
                self._row = replace(self._row, test_loss=self.tested[0], test_accuracy=self.tested[1])
            self._log()
        every = self._config.checkpoint_every * self._config.batch
        if every and (self.complete or seen // every > self._saved // every) and seen > self._saved:
            self.save()

    def save(self) -> None:
        """Write a checkpoint of what there is.

        Raises:
            AgreedError: it cannot be written.
        """
        seen = min(part.seen for part in self.parts.values())
        self._saved = seen
        self._results.log.sync()
        self._store.save(seen // self._config.batch, self.state_dict(), self.metadata())

    def whole(self, name: str) -> NDArray[Any]:
        """An array of all parts."""
        return np.concatenate([self.parts[part].arrays[name] for part in range(self._count)])

    def state_dict(self) -> dict[str, NDArray[Any]]:
        """What a checkpoint holds: layers by name, and the log of decisions."""
        found: dict[str, NDArray[Any]] = {LINES: np.frombuffer("".join(self._lines).encode(), np.uint8)}
        for name in self.parts[0].arrays:
            values, full = self.whole(name), stored_name(name)
            whole = values.size == self._model.size
            found |= (
                {f"{full}/{layer}": part for layer, part in views(values, self._model.shapes).items()}
                if whole
                else {full: values}
            )
        return found

    def metadata(self) -> dict[str, Any]:
        """The rest that a checkpoint holds."""
        parts = [self.parts[number] for number in range(self._count)]
        epoch, place = divmod(min(part.seen for part in parts), self._data.sizes["train"])
        return {
            "position": {"epoch": epoch, "samples_in_epoch": place},
            "data": {"path": str(self._data.path), "digest": self._data.digest},
            "configuration": self._config.lasting(),
            "execution": asdict(self._execution),
            MERGES: [[part.version, part.seen] for part in parts],
        }

    @property
    def digest(self) -> str:
        """Of the parameters, bit for bit."""
        return xxhash.xxh64_hexdigest(self.whole(PARAMETERS).data)

    def end(self, found: dict[str, Any]) -> Outcome:
        """Write the last results.

        Args:
            found: More for the summary.

        Raises:
            OSError, AgreedError: it cannot be done.
        """
        seen, whole = min(part.seen for part in self.parts.values()), self._data.sizes["train"]
        finished = seen >= self._config.epochs * whole
        if not finished and seen > self._saved:
            self.save()
        self._store.wait()
        outcome = Outcome(finished, self.step, *(self.tested if finished else ()))
        if finished:
            numbers = {**asdict(outcome), **found, "digest": self.digest}
            self._results.finish(numbers, self.metadata(), whole)
        else:
            self._results.stop(asdict(outcome))
        return outcome

    def close(self) -> None:
        """End the log of decisions with the digest of what came of them."""
        if self.complete:
            self._write(f'{{"digest": "{self.digest}"}}')
        self._file.close()
        self._results.close()
