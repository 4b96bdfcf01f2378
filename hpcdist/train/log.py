"""The log of a run: a CSV file with a row per step, as if the run had never been interrupted."""

from __future__ import annotations

import csv
import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, fields, replace
from itertools import takewhile
from pathlib import Path

from hpcdist.util.atomic_files import replacing


@dataclass(frozen=True)
class Row:
    """What is known after a step. Losses are means in nats; floats are written to be read back bit for bit.

    Attributes:
        step: Steps done, from 1.
        epoch: Epoch the step belongs to, from 1.
        loss: Mean over the batch, before the step.
        accuracy: Share of the batch that was classified right, before the step.
        learning_rate: As used in the step; 0 if the gradient had overflown, so that none was taken.
        batch: Samples of the step, over all ranks.
        seconds: Wall time of the step, evaluation and checkpoint not included.
        test_loss: Mean over the test set, after the last step of an epoch only.
        test_accuracy: Likewise.
        samples_per_second: Mean since this start, by the wall clock: evaluation and checkpoints included.
        elapsed: Seconds of the run so far, likewise, without the time between a stop and the next start.
        left: Seconds to its end, if it goes on as fast.
    """

    step: int
    epoch: int
    loss: float
    accuracy: float
    learning_rate: float
    batch: int
    seconds: float
    test_loss: float | None = None
    test_accuracy: float | None = None
    samples_per_second: float | None = None
    elapsed: float | None = None
    left: float | None = None


COLUMNS = [item.name for item in fields(Row)]
COUNTS = ("step", "epoch", "batch")
LAST = "last step"  # in the facts of a checkpoint: a row that the log may lack
TIMES = ("seconds", "samples_per_second", "elapsed", "left")  # all that differs between runs of one seed


def read(path: Path, last: int | None = None) -> list[Row]:
    """Rows of the log `path` up to step `last`; a log that is not there has none.

    What follows that step is not looked at, and neither is a last line without its end: a crash may have torn
    it.
    """
    if not path.exists():
        return []
    text = path.read_text(encoding="utf-8")
    whole = text[: text.rfind("\n") + 1]
    rows = map(_row, csv.DictReader(whole.splitlines()))
    return list(takewhile(lambda row: last is None or row.step <= last, rows))


def _row(cells: dict[str, str]) -> Row:
    """Parse a row. Logs of release ccea8a9 lack some columns; their batch is read as 0."""
    cells = {"batch": "0", **cells}
    numbers = {name: (int if name in COUNTS else float)(cells[name]) if cells.get(name) else None for name in COLUMNS}
    return Row(**numbers)  # type: ignore[arg-type]


def fixed_batch(batch: int, epoch_samples: int, step: int) -> int:
    """Return the number of samples in `step` (from 1) at a fixed batch size; an epoch's last step may be short."""
    if not epoch_samples:
        return batch
    steps_per_epoch = -(-epoch_samples // batch)
    return min(batch, epoch_samples - (step - 1) % steps_per_epoch * batch)


class Stopwatch:
    """How fast a run goes, since this start.

    Args:
        left: Samples to come.
        elapsed: Seconds of earlier starts.
    """

    def __init__(self, left: int, elapsed: float) -> None:
        self._left, self._seen, self._earlier = left, 0, elapsed
        self._began = time.perf_counter()

    def timed(self, row: Row) -> Row:
        """A row of now, with its times."""
        passed = time.perf_counter() - self._began
        self._seen += row.batch
        return replace(
            row,
            samples_per_second=self._seen / passed,
            elapsed=self._earlier + passed,
            left=(self._left - self._seen) * passed / self._seen,
        )


class Log:
    """The log, open for appending.

    The file is begun anew, with the earlier rows up to step `done`, rather than cut: a rank of a killed run
    that still has the old file open cannot write into ours.

    Args:
        path: The CSV file.
        done: Number of steps whose rows are kept.
        batch_of: Returns the batch size of a step, for rows of an old log that lack it.

    Attributes:
        elapsed: Seconds of the run in the earlier rows.
    """

    def __init__(self, path: Path, done: int, batch_of: Callable[[int], int] = lambda step: 0) -> None:
        earlier = [row if row.batch else replace(row, batch=batch_of(row.step)) for row in read(path, done)]
        self.elapsed = (earlier[-1].elapsed or 0.0) if earlier else 0.0
        with replacing(path) as draft, open(draft, "w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerow(COLUMNS)
            csv.writer(file).writerows(_cells(row) for row in earlier)
        self._file = open(path, "a", newline="", encoding="utf-8", buffering=1)  # noqa: SIM115, kept open
        self._writer = csv.writer(self._file)
        self._trouble: OSError | None = None

    @property
    def failed(self) -> bool:
        """Whether a row could not be written; `sync` then raises why."""
        return self._trouble is not None

    def append(self, row: Row) -> None:
        """Write a row. If that fails, no more are written, as a log with a gap would be worse than a short one."""
        if self.failed:
            return
        try:
            self._writer.writerow(_cells(row))
        except OSError as error:
            self._trouble = OSError(error.errno, error.strerror, self._file.name)

    def sync(self) -> None:
        """Make all rows durable; a checkpoint must not be newer than the log.

        Raises:
            OSError: a row could not be written, now or earlier.
        """
        if self._trouble:
            raise self._trouble
        self._file.flush()
        os.fsync(self._file.fileno())

    def close(self) -> None:
        """Close the file; what was worth it has been made durable by `sync`, so trouble is no news."""
        with suppress(OSError):
            self._file.close()


def _cells(row: Row) -> list[str]:
    """repr() is the shortest text from which a float comes back bit for bit."""
    return ["" if value is None else repr(value) for value in asdict(row).values()]
