"""The training log, `log.csv`. It has exactly one row per step, even if the run was interrupted and resumed."""

from __future__ import annotations

import csv
import math
import time
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, fields, replace
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple

from hpcdist.util.appended_file import AppendedFile
from hpcdist.util.storage import exists, retried

EVALUATED = ("validation", "test")  # the splits that are evaluated after each epoch


class Scores(NamedTuple):
    """The mean loss and the accuracy (NaN without classes) on a set of samples, and the user's metric, if any."""

    loss: float
    accuracy: float
    metric: float | None = None

    def describe(self, split: str, separator: str = ", ") -> str:
        """Return a text such as "test loss 0.1874, test accuracy 96.10 %"."""
        texts = [f"{split} loss {self.loss:.4f}"]
        texts += [] if math.isnan(self.accuracy) else [f"{split} accuracy {100 * self.accuracy:.2f} %"]
        return separator.join(texts + ([] if self.metric is None else [f"{split} metric {self.metric:.6g}"]))


@dataclass(frozen=True)
class Row:
    """The metrics of one training step. Losses are means in nats.

    Attributes:
        step: Step number, starting at 1.
        epoch: Epoch number, starting at 1.
        loss: Mean loss over the global batch, before the update.
        accuracy: Fraction of the batch that was classified correctly, before the update.
        learning_rate: Learning rate of the step, or 0 if the step was skipped because its gradient overflowed.
        batch: Global batch size of the step.
        seconds: Wall time of the step, excluding evaluation and checkpointing.
        test_loss: Mean loss on the test set. Set only for the last step of an epoch.
        test_accuracy: Accuracy on the test set. Set only for the last step of an epoch.
        samples_per_second: Mean throughput since training last started or resumed, including evaluation and
            checkpointing.
        elapsed: Wall time of the run so far in seconds, excluding the time between a stop and a resume.
        left: Estimated remaining time in seconds, at the current throughput.
        test_metric: The value of `--metric FILE.py:FUNCTION` on the test set, if that is given.
        validation_loss: Like `test_loss`, on the validation set if there is one.
        validation_accuracy: Like `test_accuracy`, on the validation set.
        validation_metric: Like `test_metric`, on the validation set.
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
    test_metric: float | None = None
    validation_loss: float | None = None
    validation_accuracy: float | None = None
    validation_metric: float | None = None

    def with_scores(self, scores: Mapping[str, Scores]) -> Row:
        """Return this row with the results of an evaluation, which are given by split."""
        named = {f"{split}_{name}": value for split, each in scores.items() for name, value in each._asdict().items()}
        return replace(self, **named)

    def to_metadata(self) -> dict[str, Any]:
        """Return the row as JSON values for a checkpoint, without the time, so that equal runs store equal values."""
        values = asdict(replace(self, **{**dict.fromkeys(TIMES), "seconds": 0.0}))  # type: ignore[arg-type]
        return {name: value if value is None or math.isfinite(value) else repr(value) for name, value in values.items()}

    @classmethod
    def from_metadata(cls, metadata: Mapping[str, Any]) -> Row | None:
        """Return the row of a checkpoint's step, if its `metadata` has it."""
        if LAST not in metadata:
            return None
        values: Any = {
            name: float(value) if isinstance(value, str) else value for name, value in metadata[LAST].items()
        }
        return cls(**values)

    @property
    def scores(self) -> dict[str, Scores]:
        """The results of the evaluation after this step by split, if there was one."""
        found = {split: [getattr(self, f"{split}_{name}") for name in Scores._fields] for split in EVALUATED}
        return {split: Scores(*values) for split, values in found.items() if values[0] is not None}


COLUMNS = [item.name for item in fields(Row)]
COUNTS = ("step", "epoch", "batch")
LAST = "last step"  # checkpoint metadata key for the last row, which may be missing from the log
TIMES = ("seconds", "samples_per_second", "elapsed", "left")  # the only columns that differ between equal runs


@retried
def read(path: Path, last: int | None = None) -> list[Row]:
    """Return the rows of the log `path` up to step `last`, or an empty list if the file does not exist.

    Later rows and an unterminated last line are ignored, because a crash may have left them incomplete.
    """
    if not exists(path):
        return []
    text = path.read_text(encoding="utf-8")
    whole = text[: text.rfind("\n") + 1]
    rows = map(_row, csv.DictReader(whole.splitlines()))
    return list(takewhile(lambda row: last is None or row.step <= last, rows))


def _lines(path: Path, last: int | None) -> Iterator[bytes]:
    """Yield the lines of the rows that `read` returns. Raise `ValueError` unless the log is as `Log` writes it."""
    if not exists(path):
        return
    with path.open("rb") as file:
        header = _line(COLUMNS)
        if file.read(len(header)) != header:
            raise ValueError(f"{path} has other columns than {', '.join(COLUMNS)}")
        for line in file:
            if not line.endswith(b"\n") or (last is not None and int(line.partition(b",")[0]) > last):
                return
            yield line


def _parsed(line: bytes) -> Row:
    return _row(dict(zip(COLUMNS, line.decode().rstrip().split(","), strict=True)))


@retried
def last_row(path: Path, last: int | None = None) -> Row | None:
    """Return the last of the rows that `read` returns, if there is one."""
    try:
        rows = [*map(_parsed, deque(_lines(path, last), maxlen=1))]
    except ValueError:
        rows = read(path, last)
    return rows[-1] if rows else None


class History:
    """What the summary and the figure need of the rows that `read` returns, in 32 bytes for each.

    Attributes:
        losses: The loss of each step. `accuracies`, `batches` and `seconds` hold those columns.
        evaluations: The rows that have scores, by their index.
        nbytes: The size of the file up to the end of these rows, or 0 if there are none.

    Raises:
        ValueError: The log is damaged, or has other columns than `Log` writes.
    """

    @retried
    def __init__(self, path: Path, last: int | None = None) -> None:
        self.losses, self.accuracies, self.batches, self.seconds = (array("d") for _ in range(4))
        self.evaluations: dict[int, Row] = {}
        nbytes = 0
        for index, line in enumerate(_lines(path, last)):
            _, _, loss, accuracy, _, batch, seconds, test_loss, _ = line.split(b",", 8)
            self.losses.append(float(loss))
            self.accuracies.append(float(accuracy))
            self.batches.append(int(batch))
            self.seconds.append(float(seconds))
            if test_loss:
                self.evaluations[index] = _parsed(line)
            nbytes += len(line)
        self.nbytes = nbytes and len(_line(COLUMNS)) + nbytes


def _row(cells: dict[str, str]) -> Row:
    """Parse one row of `log.csv`. A missing batch size is read as 0."""
    cells = {"batch": "0", **cells}
    numbers = {name: (int if name in COUNTS else float)(cells[name]) if cells.get(name) else None for name in COLUMNS}
    return Row(**numbers)  # type: ignore[arg-type]


class Stopwatch:
    """Measures the throughput since training started or resumed, and estimates the remaining time.

    Args:
        left: Number of samples still to be processed.
        elapsed: Seconds of training before the run was resumed; 0 for a new run.
    """

    def __init__(self, left: int, elapsed: float) -> None:
        self._left, self._seen, self._earlier = left, 0, elapsed
        self._began = time.perf_counter()

    def timed(self, row: Row) -> Row:
        """Return the log row of a step that just finished, with throughput, elapsed and remaining time filled in."""
        passed = time.perf_counter() - self._began
        self._seen += row.batch
        times: dict[str, Any] = {
            "samples_per_second": self._seen / passed,
            "elapsed": self._earlier + passed,
            "left": max(0, self._left - self._seen) * passed / self._seen,
        }
        return Row(**vars(row) | times)


class Log:
    """The training log, open for appending.

    The rows up to step `done` are copied to a new file instead of truncating the old one. A leftover process of a
    killed run that still has the old file open therefore cannot write to the new log.

    Args:
        path: The CSV file.
        done: Number of steps whose rows are kept.
        migrate: Completes each kept row of a log that has other columns.

    Attributes:
        elapsed: Seconds of run time recorded in the kept rows.
    """

    def __init__(self, path: Path, done: int, migrate: Callable[[Row], Row] = lambda row: row) -> None:
        last = last_row(path, done)
        self.elapsed = (last.elapsed or 0.0) if last else 0.0
        self._path = path
        self._error: OSError | None = None
        try:
            kept = History(path, done).nbytes
            earlier = []
        except ValueError:  # it has other columns
            kept = 0
            earlier = [migrate(row) for row in read(path, done)]
        contents = b"" if kept else _line(COLUMNS) + b"".join(_line(_cells(row)) for row in earlier)
        self._file = AppendedFile(path, contents, kept)

    @property
    def failed(self) -> bool:
        """Whether appending a row to the log file has failed. The error is raised by the next call of `sync`."""
        return self._error is not None

    def append(self, row: Row) -> None:
        """Append a step's row to the log file.

        After a write error, later rows are dropped so that the log has no gaps.
        """
        if self.failed:
            return
        try:
            self._file.append(_line(_cells(row)))
        except OSError as error:
            self._error = OSError(error.errno, error.strerror, str(self._path))

    def sync(self) -> None:
        """Flush the training log to disk.

        Call this before saving a checkpoint. Otherwise a crash could leave a checkpoint whose steps are missing from
        the log.

        Raises:
            OSError: The flush or an earlier `append` failed.
        """
        if self._error:
            raise self._error
        self._file.sync()

    def close(self) -> None:
        """Close the log file, ignoring errors. The rows of all checkpointed steps have already been flushed to disk."""
        self._file.close()


def _line(cells: Iterable[str]) -> bytes:
    """Return a line of the file. No cell needs quotes."""
    return f"{','.join(cells)}\r\n".encode()


def _cells(row: Row) -> list[str]:
    """Format a row as CSV cells. repr() gives the shortest text from which a float is parsed back exactly."""
    return ["" if value is None else repr(value) for value in vars(row).values()]
