"""One rank's side of a save in progress, which runs in a background thread so that training can continue.

Each writer signals completion with a small marker file in the draft directory. Rank 0 commits once it has seen the
markers of all writers. The thread makes no MPI calls, because not every MPI library allows them from a second thread.
"""

from __future__ import annotations

import itertools
import math
import shutil
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from hpcdist.checkpoint.fence import Fence, FencedOut
from hpcdist.checkpoint.incremental import PreviousCheckpoint
from hpcdist.checkpoint.layout import STATE, Shapes
from hpcdist.checkpoint.part import WriterResult, assemble, write_index, write_part
from hpcdist.checkpoint.partition import Share, Writer
from hpcdist.checkpoint.writer import commit, prune
from hpcdist.util import typed_json
from hpcdist.util.atomic_files import write_text

LOOK_FIRST, LOOK_EVERY = 0.001, 0.02  # polling for marker files backs off exponentially between these seconds
FENCE_EVERY = 50  # polls between checks that this run still owns the directory


@dataclass(frozen=True)
class SaveSpec:
    """The description of one save, known to all ranks: step, metadata, array shapes, writers and settings."""

    fence: Fence
    draft: Path
    step: int
    facts: dict[str, Any]
    shapes: Shapes
    writers: Sequence[Writer]
    keep: int
    compression: str = "none"
    rate: int = 0
    began: float = field(default_factory=time.perf_counter)

    def writer(self, rank: int) -> Writer | None:
        """Return the writer assignment of `rank`, or None if the rank does not write."""
        return next((each for each in self.writers if each.rank == rank), None)

    def share(self, rank: int) -> Share:
        """Return the row range of each array that `rank` writes. Empty if the rank does not write."""
        writer = self.writer(rank)
        return writer.share if writer else {}

    @property
    def nbytes(self) -> int:
        """The total size of all arrays in bytes."""
        return sum(math.prod(shape) * np.dtype(dtype).itemsize for shape, dtype in self.shapes.values())


def conclude(order: SaveSpec, parts: Sequence[WriterResult]) -> Path:
    """Commit the checkpoint made of `parts`, prune old checkpoints, and return the new path. Call on rank 0 only."""
    manifest = assemble(order.step, order.fence.token, order.facts, order.shapes, parts)
    if STATE not in manifest.files:
        manifest.files[STATE] = write_index(order.draft, manifest.arrays)
    path = commit(order.fence, order.draft, manifest)
    prune(order.fence, order.keep)
    return path


class BackgroundSave:
    """The background thread of one save on one rank. A writer rank writes its shard, and rank 0 also commits.

    Attributes:
        part: The result of this rank's write, or None until it has finished.
        trouble: The exception raised in the thread, or None.
    """

    def __init__(self, order: SaveSpec, rank: int, previous: PreviousCheckpoint | None = None) -> None:
        self.order, self.rank, self.previous = order, rank, previous
        self.part: WriterResult | None = None
        self.trouble: Exception | None = None
        self._path: Path | None = None
        self._ended = time.perf_counter()
        self._written, self._cancelled = threading.Event(), threading.Event()
        # A daemon thread, so that a failing run exits without waiting. It leaves at most a draft directory.
        self._thread = threading.Thread(target=self._run, name="hpcdist checkpoint", daemon=True)
        self._rows: Mapping[str, NDArray] = {}

    def start(self, rows: Mapping[str, NDArray]) -> None:
        """Start the thread that writes this rank's `rows`. They must not be modified until the write has finished."""
        self._rows = rows
        self._thread.start()

    def _run(self) -> None:
        try:
            own = self._write()
            self._written.set()
            if self.rank == 0:
                self._path = conclude(self.order, [*own, *self._others()])
        except Cancelled:
            pass
        except Exception as error:
            self.trouble = self._reason(error)
        finally:
            self._ended = time.perf_counter()
            self._written.set()

    def _write(self) -> list[WriterResult]:
        """Write this rank's shard, if it has one, and create the marker file for rank 0."""
        order, writer = self.order, self.order.writer(self.rank)
        if writer is None:
            return []
        how = order.compression, self.previous, order.rate
        self.part = write_part(order.draft, writer.file, self._rows, writer.share, *how)
        if self._cancelled.is_set():
            raise Cancelled
        if self.rank != 0:
            write_text(marker_path(order.draft, self.rank), msgspec.json.encode(self.part).decode(), parents=False)
        return [self.part]

    def _others(self) -> Iterator[WriterResult]:
        """Wait for the marker file of each other writer and yield its result."""
        for writer in self.order.writers:
            if writer.rank != 0:
                path = marker_path(self.order.draft, writer.rank)
                for poll in itertools.count(1):
                    if path.exists():
                        break
                    if self._cancelled.wait(min(LOOK_EVERY, LOOK_FIRST * 2 ** min(poll, 10))):
                        raise Cancelled
                    if poll % FENCE_EVERY == 0:
                        with self.order.fence.held():  # a new owner deletes the draft, so the marker would never come
                            pass
                yield typed_json.decode(path.read_bytes(), WriterResult, str(path))
                path.unlink()

    def _reason(self, error: Exception) -> Exception:
        """Return the root cause of `error`: `FencedOut` if another run has claimed the directory, else `error`."""
        try:
            with self.order.fence.held():
                return error
        except FencedOut as fenced:
            return fenced
        except Exception:
            return error

    def wait_written(self) -> None:
        """Block until this rank's write has finished or failed."""
        self._written.wait()

    def check(self) -> None:
        """Raise the exception from the background thread, if there was one."""
        if self.trouble:
            raise self.trouble

    def outcome(self) -> tuple[Path, float]:
        """Wait for the commit, and return the checkpoint's path and the seconds since the save began.

        Call on rank 0 only, after all writers have finished.

        Raises:
            Exception: The error that prevented the commit.
        """
        self._thread.join()
        if self.trouble or not self._path:
            raise self.trouble or RuntimeError("nothing was committed")
        return self._path, self._ended - self.order.began

    def cancel(self) -> None:
        """Stop the save from being committed, because the rows are about to change or another writer has failed."""
        self._cancelled.set()

    def abandon(self) -> None:
        """Cancel the save, join the thread and remove the draft directory. Call on rank 0 only."""
        self.cancel()
        if self._thread.ident is not None:  # it was started
            self._thread.join()
        shutil.rmtree(self.order.draft, ignore_errors=True)


class Cancelled(Exception):
    """Raised inside the background thread to stop a cancelled save before its commit."""


def marker_path(draft: Path, rank: int) -> Path:
    """Return the path of the marker file by which writer `rank` reports that its shard is complete."""
    return draft / f"part-{rank:04d}.json"
