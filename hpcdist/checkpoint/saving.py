"""Save a checkpoint in a background thread on each rank, so that training can continue.

Each rank that writes a shard signals completion with a small marker file in the checkpoint's temporary directory. Rank
0 commits once it has seen all markers. The thread makes no MPI calls, because not every MPI library allows them from a
second thread. When the ranks wait for the save, they report over MPI instead, because NFS may show a new file late.
"""

from __future__ import annotations

import math
import os
import shutil
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from hpcdist.checkpoint.fence import MAKE_ROOM, Fence, FencedOut
from hpcdist.checkpoint.incremental import PreviousCheckpoint
from hpcdist.checkpoint.layout import STATE, Shapes, directory_name
from hpcdist.checkpoint.part import WriterResult, assemble, write_index, write_part
from hpcdist.checkpoint.partition import Share, Writer
from hpcdist.checkpoint.reader import committed
from hpcdist.checkpoint.regular import Regular, links_to, write_regular, writers_of_regular
from hpcdist.checkpoint.writer import commit, prune
from hpcdist.device.accelerator import use_rank_gpu
from hpcdist.util import typed_json
from hpcdist.util.atomic_files import replacing, write_text
from hpcdist.util.heartbeat import heartbeat
from hpcdist.util.recorder import RECORDER, Kind
from hpcdist.util.sizes import format_bytes
from hpcdist.util.storage import NO_SPACE, patiently, poll_intervals

FAILED = "failed.txt"  # the marker file of a rank whose thread has failed


@dataclass(frozen=True)
class SaveSpec:
    """Describes one checkpoint save, equal on all ranks: step, metadata, shapes, writing ranks and settings."""

    fence: Fence
    draft: Path
    step: int
    metadata: dict[str, Any]
    shapes: Shapes
    writers: Sequence[Writer]
    keep: int
    compression: str = "none"
    rate: int = 0
    began: float = field(default_factory=time.perf_counter)
    regular: Regular = field(default_factory=dict)
    superseded: Sequence[Path] = ()

    def writer(self, rank: int) -> Writer | None:
        """Return the file and the row ranges that `rank` writes, or None if the rank does not write."""
        return next((each for each in self.writers if each.rank == rank), None)

    def share(self, rank: int) -> Share:
        """Return the row range of each array that `rank` writes. Empty if the rank does not write."""
        writer = self.writer(rank)
        return writer.share if writer else {}

    def written_nbytes(self) -> int:
        """Return the bytes that all ranks have stored so far, as far as this node sees them."""
        with suppress(OSError):  # files are renamed meanwhile
            return sum(512 * path.stat().st_blocks for path in self.draft.iterdir())
        return 0

    def reported(self, rank: int) -> AbstractContextManager[None]:
        """Return a context manager for a wait for this save. On rank 0, it logs the progress if that takes long."""
        return heartbeat("" if rank else self._progress, in_logs=True, at_stake=True)

    def _progress(self) -> str:
        written = format_bytes(min(self.written_nbytes(), self.nbytes))
        return f"saving step {self.step} to {self.draft.parent}: {written} of {format_bytes(self.nbytes)}"

    @property
    def nbytes(self) -> int:
        """The total size of all arrays in bytes."""
        return sum(math.prod(shape) * np.dtype(dtype).itemsize for shape, dtype in self.shapes.values())


def conclude(spec: SaveSpec, parts: Sequence[WriterResult]) -> Path:
    """Commit a checkpoint, prune old checkpoints, and return the new path. Call on rank 0 only.

    `parts` holds the file sizes and checksums from every rank that wrote a shard.
    """
    listed = {name: shape for name, shape in spec.shapes.items() if name not in spec.regular}
    manifest = assemble(spec.step, spec.fence.token, spec.metadata, listed, parts)
    if STATE not in manifest.files:
        manifest.files[STATE] = patiently(lambda: write_index(spec.draft, manifest.arrays, links_to(spec.regular)))
    manifest.arrays.update({name: each.entry for name, each in spec.regular.items()})
    path = commit(spec.fence, spec.draft, manifest, spec.superseded)
    prune(spec.fence, spec.keep)
    return path


class BackgroundSave:
    """One rank's background thread for saving a checkpoint. It writes the rank's shard, if any; rank 0 also commits.

    Attributes:
        part: The result of this rank's write, or None until it has finished.
        error: The exception raised in the thread, or None.
    """

    def __init__(self, spec: SaveSpec, rank: int, previous: PreviousCheckpoint | None = None) -> None:
        self.spec, self.rank, self.previous = spec, rank, previous
        self.part: WriterResult | None = None
        self.error: Exception | None = None
        self._path: Path | None = None
        self._ended = time.perf_counter()
        self._written, self._cancelled = threading.Event(), threading.Event()
        self._wake = threading.Event()  # ends the wait for marker files
        # A daemon thread, so that storage that hangs cannot prevent an exit. `PendingSave` waits for it.
        self._thread = threading.Thread(target=self._run, name="hpcdist checkpoint", daemon=True)
        self._rows: Mapping[str, NDArray] = {}
        self._reported: Sequence[WriterResult | None] = ()

    def start(self, rows: Mapping[str, NDArray]) -> None:
        """Start the thread that writes this rank's `rows`. They must not be modified until the write has finished."""
        self._rows = rows
        self._thread.start()

    @RECORDER.spanning("writing a checkpoint", Kind.BACKGROUND)
    def _run(self) -> None:
        try:
            use_rank_gpu()  # its arrays may be pinned memory
            own = self._write()
            self._written.set()
            if self.rank == 0:
                self._path = conclude(self.spec, [*own, *self._others()])
        except Cancelled:
            pass
        except Exception as error:
            self.error = self._reason(error)
            # One attempt. Without the marker, a rank that exits waits until its time limit.
            with suppress(OSError), replacing(self.spec.draft / FAILED, parents=False) as marker:
                marker.write_text(f"rank {self.rank}: {self.error}", encoding="utf-8")
        finally:
            self._rows = {}  # the save of a store that is never closed stays pending
            self._ended = time.perf_counter()
            self._written.set()

    def _write(self) -> list[WriterResult]:
        """Write this rank's checkpoint shard, if it has one, and report completion to rank 0 with a marker file."""
        spec, writer = self.spec, self.spec.writer(self.rank)
        rows = {name: values for name, values in self._rows.items() if name not in spec.regular}
        regular = {name: values for name, values in self._rows.items() if name in spec.regular}
        if writer is None and not regular:
            return []
        part = WriterResult({}, {})
        if writer:
            how = spec.compression, self.previous, spec.rate, writer.sharded
            part = patiently(partial(write_part, spec.draft, writer.file, rows, writer.share, *how))
        if regular:
            write = partial(write_regular, spec.draft, self.rank, spec.regular, regular, spec.compression, spec.rate)
            more = patiently(write)
            part = replace(part, files={**part.files, **more.files}, tables=more.tables)
        self.part = part
        if self._cancelled.is_set():
            raise Cancelled
        if self.rank != 0:
            text = msgspec.json.encode(part).decode()
            try:
                write_text(marker_path(spec.draft, self.rank), text, parents=False)
            except FileNotFoundError:  # rank 0 may see the marker and commit before this rank has flushed the directory
                if spec.draft.with_name(directory_name(spec.step)) not in committed(spec.draft.parent):
                    raise
        return [part]

    def _others(self) -> Iterator[WriterResult]:
        """Wait until each other writing rank has finished its shard, and yield its file sizes and checksums."""
        ranks = {*(each.rank for each in self.spec.writers), *writers_of_regular(self.spec.regular)} - {0}
        markers = {rank: marker_path(self.spec.draft, rank) for rank in sorted(ranks)}
        names = {path.name for path in markers.values()}
        for pause in poll_intervals():
            # List the directory: NFS would remember for up to a minute that a name was missing.
            if self._reported or names.issubset(patiently(partial(os.listdir, self.spec.draft))):
                break
            self._wake.wait(pause)
            if self._cancelled.is_set():
                raise Cancelled
            if pause >= 1:
                patiently(self.spec.fence.checked_owner)  # a new owner deletes the draft, so no marker would come
        for rank, path in markers.items():
            reported = self._reported[rank] if self._reported else None
            yield reported or typed_json.decode(patiently(path.read_bytes), WriterResult, str(path))
            patiently(partial(path.unlink, missing_ok=True))

    def _reason(self, error: Exception) -> Exception:
        """Return `FencedOut` if another job has taken over the checkpoint directory, and `error` otherwise.

        A takeover deletes unfinished checkpoints, so it is the root cause of the write errors that follow.
        """
        if isinstance(error, OSError) and error.errno in NO_SPACE and MAKE_ROOM not in str(error):
            needed = f"keep + 1 = {self.spec.keep + 1} checkpoints of {self.spec.nbytes} bytes must fit in this folder"
            error.strerror = f"{error.strerror}; {needed}; {MAKE_ROOM}"
        try:
            with self.spec.fence.held(writes=False):
                return error
        except FencedOut as fenced:
            return fenced
        except Exception:
            return error

    @property
    def is_running(self) -> bool:
        """Whether the thread is still writing or, on rank 0, has yet to commit."""
        return self._thread.is_alive()

    @property
    def has_committed(self) -> bool:
        """Whether this rank's thread has committed the checkpoint, and removed the old ones. Only rank 0's does."""
        return self._path is not None

    @property
    def is_writing(self) -> bool:
        """Whether the thread is still writing this rank's files, or the marker of its failure."""
        return not self._written.is_set() or (self.error is not None and self.is_running)

    def rest(self, seconds: float) -> None:
        """Sleep for `seconds`, or until the thread ends."""
        if self.is_running:
            self._thread.join(seconds)
        else:
            time.sleep(seconds)

    def wait_written(self) -> None:
        """Block until this rank's write has finished or failed."""
        self._written.wait()

    def check(self) -> None:
        """Raise the exception from the background thread, if there was one."""
        if self.error:
            raise self.error

    def report(self, parts: Sequence[WriterResult | None]) -> None:
        """Hand over every rank's `part`, so that the commit need not wait for marker files. Call on rank 0 only."""
        self._reported = parts
        self._wake.set()

    def outcome(self) -> tuple[Path, float]:
        """Wait for the commit, and return the checkpoint's path and the seconds since the save began.

        Call on rank 0 only, after all writers have finished.

        Raises:
            Exception: The error that prevented the commit.
        """
        self._thread.join()
        if self.error or not self._path:
            raise self.error or RuntimeError("nothing was committed")
        return self._path, self._ended - self.spec.began

    def cancel(self) -> None:
        """Prevent this checkpoint from being committed.

        Call it if its source arrays will change or another rank failed.
        """
        self._cancelled.set()
        self._wake.set()

    def abandon(self) -> None:
        """Cancel the save, join its thread and delete the unfinished checkpoint. Call on rank 0 only."""
        self.cancel()
        if self._thread.ident is not None:  # it was started
            self._thread.join()
        shutil.rmtree(self.spec.draft, ignore_errors=True)


class Cancelled(Exception):
    """Raised inside the background thread to stop a cancelled save before its commit."""


def marker_path(draft: Path, rank: int) -> Path:
    """Return the path of the marker file by which writer `rank` reports that its shard is complete."""
    return draft / f"part-{rank:04d}.json"
