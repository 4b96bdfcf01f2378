"""The collective checkpoint layout: all ranks write one file through parallel HDF5 (h5py's mpio driver).

Rank 0 lays out the file and preallocates it. All ranks then open it, write their rows in collective transfers, and
close it. If a transfer fails on one rank, HDF5 and the MPI libraries leave the other ranks blocked in it. Everything
that can fail is therefore tried beforehand, and a rank whose transfer still fails aborts the job.

Collective transfers let the MPI library aggregate rows into the stripes of a parallel file system, unless the hint
romio_cb_write=disable forbids it. A rank without rows takes part with an empty selection. This needs h5py's low-level
API, because its slicing skips empty writes and the other ranks would hang.
"""

from __future__ import annotations

import ctypes
import errno
import logging
import math
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np
from mpi4py import MPI
from msgspec.structs import replace
from numpy.typing import NDArray

# isort: split
import h5py  # after mpi4py: otherwise parallel HDF5 loads the MPI it was built with as a second library

from hpcdist.checkpoint import hdf5, layout, part
from hpcdist.checkpoint.hdf5 import ALIGNMENT, FileLayout
from hpcdist.checkpoint.layout import row_nbytes, rows_of, shapes_of
from hpcdist.checkpoint.part import WriterResult
from hpcdist.checkpoint.partition import Share, shares
from hpcdist.errors import StorageError
from hpcdist.mpi.collective_errors import Failure, on_all, on_root
from hpcdist.mpi.library import libraries
from hpcdist.mpi.world import abort_job
from hpcdist.util import watchdog
from hpcdist.util.atomic_files import fsync
from hpcdist.util.attribute_cache import confirmed_size
from hpcdist.util.storage import retried

logger = logging.getLogger(__name__)


def unavailable() -> str | None:
    """Return why parallel HDF5 cannot be used in this process and how to fix it, or None if it can be used."""
    if not h5py.get_config().mpi:
        return (
            f"h5py {h5py.__version__} was built without MPI, as the PyPI wheels are. Rebuild it with MPI: "
            "HDF5_MPI=ON CC=mpicc pip install --force-reinstall --no-deps --no-cache-dir --no-binary=h5py h5py "
            "(see docs/checkpoints.md), or use the shards layout"
        )
    if len(found := libraries()) > 1:
        return (
            f"two MPI libraries are loaded, {' and '.join(found)}. Import mpi4py.MPI before h5py; if both remain, "
            "build h5py against an HDF5 that uses the same MPI library as mpi4py"
        )
    return None


def shares_of(arrays: Mapping[str, NDArray], count: int) -> list[Share]:
    """Return the row range of each array that each of `count` ranks writes when all ranks share one HDF5 file.

    Each array is partitioned separately, because all ranks write one array at a time. An array is split over at most as
    many ranks as it has 1 MiB stripes.
    """
    found: list[Share] = [{} for _ in range(count)]
    for name, values in arrays.items():
        parts = max(1, min(count, values.nbytes // ALIGNMENT))
        for own, share in zip(found, shares(shapes_of({name: values}), parts), strict=False):
            own.update(share)
    return found


def write_collective(path: Path, comm: MPI.Intracomm, arrays: Mapping[str, NDArray], share: Share) -> WriterResult:
    """Write all arrays to one new HDF5 file, fsync it, and verify it by reading it back. Collective over `comm`.

    If a transfer fails and `comm` has more than one rank, the job is aborted and the file is never committed.

    Args:
        path: The file to create. It must be visible to all ranks.
        comm: The ranks that write.
        arrays: Arrays by name, equal on all ranks.
        share: The row range of each array that this rank writes. Together, the ranks must write every row exactly once.

    Returns:
        The row ranges that this rank wrote, with their checksums. Rank 0's result also holds the file size.

    Raises:
        AgreedError: On all ranks, if the disk is full or a rank cannot open the file or read its rows back. With a
            single rank, also if a transfer fails.
    """
    placed: FileLayout = on_root(comm, lambda: _prepare(path, hdf5.lay_out(arrays)))
    file = on_all(comm, lambda: h5py.File(path, "r+", driver="mpio", comm=comm))
    with _abort_on_error(comm, path, file):
        _write_rows(comm, file, arrays, share)
    is_in_doubt = False

    def flush() -> None:
        nonlocal is_in_doubt
        if is_in_doubt:  # an outage may have lost what the client had buffered
            _rewrite(path, arrays, share, with_structures=comm.rank == 0)
        is_in_doubt = True
        _make_durable(path, placed.nbytes)
        is_in_doubt = False

    def verify() -> dict[str, tuple[layout.StoredPiece, ...]]:
        nonlocal is_in_doubt
        if is_in_doubt:
            flush()
        is_in_doubt = True
        return {name: _read_back(path, placed, name, arrays[name], *share[name]) for name in share}

    on_all(comm, retried(flush))
    pieces = on_all(comm, retried(verify))
    return WriterResult({path.name: placed.nbytes} if comm.rank == 0 else {}, pieces)


def _rewrite(path: Path, arrays: Mapping[str, NDArray], share: Share, with_structures: bool) -> None:
    """Write this rank's rows again, without MPI-IO, so that the other ranks need not take part."""
    placed = hdf5.lay_out(arrays)
    blocks = [(offset, memoryview(raw)) for offset, raw in placed.structures.items() if with_structures]
    for name in share.keys() & placed.offsets.keys():
        start = placed.offsets[name] + share[name][0] * row_nbytes(arrays[name])
        blocks += hdf5.blocks_of(rows_of(arrays[name], *share[name]), start)
    with open(path, "r+b") as file:
        for offset, raw in blocks:
            file.seek(offset)
            file.write(raw)


@retried
def _prepare(path: Path, placed: FileLayout) -> FileLayout:
    """Create and preallocate the shared checkpoint file, and write its HDF5 metadata.

    Return the array offsets and the file size.
    """
    path.unlink(missing_ok=True)  # left by a failed attempt
    try:
        MPI.File.Open(MPI.COMM_SELF, os.fspath(path), MPI.MODE_CREATE | MPI.MODE_EXCL | MPI.MODE_WRONLY).Close()
    except MPI.Exception:
        path.touch()  # raises the system's error, which MPI does not pass on
        raise
    with open(path, "r+b") as file:
        _reserve(file.fileno(), path, placed.nbytes)
        for offset, raw in placed.structures.items():
            file.seek(offset)
            file.write(raw)
        file.truncate(placed.nbytes)
    return FileLayout({}, placed.offsets, placed.nbytes)


def _reserve(descriptor: int, path: Path, nbytes: int) -> None:
    """Preallocate `nbytes` bytes for a file, so that a full disk is detected before the collective write.

    `os.posix_fallocate` is avoided, because it writes to every block on file systems without fallocate.
    """
    fallocate = ctypes.CDLL(None, use_errno=True).fallocate
    fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)
    code = ctypes.get_errno() if fallocate(descriptor, 0, 0, nbytes) else 0
    if code in (errno.EOPNOTSUPP, errno.ENOSYS):
        disk = os.statvfs(path)
        code = errno.ENOSPC if disk.f_bavail * disk.f_frsize < nbytes else 0
    if code:
        why = f"{os.strerror(code)}; cannot allocate {nbytes} bytes; earlier checkpoints are unaffected"
        raise OSError(code, why, str(path))


@contextmanager
def _abort_on_error(comm: MPI.Intracomm, path: Path, file: h5py.File) -> Iterator[None]:
    """Abort the job if the block raises, because the other ranks cannot be released from a collective transfer."""
    try:
        yield
    except Exception as error:
        text = f"{path} cannot be written: {error}; earlier checkpoints are unaffected"
        if comm.size == 1:
            with suppress(Exception):  # closing may fail for the same reason
                file.close()
            raise Failure.of(error, text).as_error(StorageError) from error
        logger.critical("hpcdist: rank %d aborts the job because other ranks are waiting for it: %s", comm.rank, text)
        abort_job(1)


def _write_rows(comm: MPI.Intracomm, file: h5py.File, arrays: Mapping[str, NDArray], share: Share) -> None:
    """Write this rank's rows of all arrays to the shared HDF5 file, and close the file. Collective."""
    how = h5py.h5p.create(h5py.h5p.DATASET_XFER)
    how.set_dxpl_mpio(h5py.h5fd.MPIO_COLLECTIVE)
    waiting = f"rank {comm.rank} of {comm.size} waits for all ranks to"
    for name, start, stop in _transfers(comm, arrays, share):
        with watchdog.waiting(f"{waiting} write {name} to {file.filename} together"):
            _write(file[name].id, arrays[name], start, stop, how)
    with watchdog.waiting(f"{waiting} close {file.filename} together"):
        file.close()


def _transfers(comm: MPI.Intracomm, arrays: Mapping[str, NDArray], share: Share) -> Iterator[tuple[str, int, int]]:
    """Yield (array name, start row, stop row) for each collective write that this rank makes. Collective.

    Empty ranges are added so that all ranks make the same number of writes.
    """
    most = {name: max(1, layout.PIECE // max(1, row_nbytes(values))) for name, values in arrays.items()}
    own = {name: share.get(name, (0, 0)) if values.size else (0, 0) for name, values in arrays.items()}
    counts = np.array([math.ceil((end - first) / most[name]) for name, (first, end) in own.items()], np.int64)
    comm.Allreduce(MPI.IN_PLACE, counts, MPI.MAX)
    for (name, (first, end)), count in zip(own.items(), counts, strict=True):
        for start in range(first, first + count * most[name], most[name]):
            yield name, min(end, start), min(end, start + most[name])


def _write(data: h5py.h5d.DatasetID, values: NDArray, start: int, stop: int, how: h5py.h5p.PropDXID) -> None:
    """Write rows [start, stop) in one collective transfer. The range may be empty."""
    own = np.asarray(rows_of(values, start, stop), order="C")
    there = data.get_space()
    here = h5py.h5s.create_simple(own.shape) if own.ndim else there.copy()
    if start == stop:
        here.select_none()
        there.select_none()
    elif own.ndim:
        there.select_hyperslab((start, *[0] * (own.ndim - 1)), own.shape)
    data.write(here, there, own, dxpl=how)


def _make_durable(path: Path, nbytes: int) -> None:
    """Flush the shared checkpoint file to disk, and check that it has `nbytes` bytes.

    All ranks must call this, because MPI-IO may have written the data through any rank.
    """
    fsync(path)
    if (found := confirmed_size(path, nbytes)) != nbytes:
        raise OSError(errno.EIO, f"the file has {found} bytes, but {nbytes} were written", str(path))


def _read_back(
    path: Path, placed: FileLayout, name: str, values: NDArray, first: int, end: int
) -> tuple[layout.StoredPiece, ...]:
    """Read back the rows that this rank wrote, verify them, and return their manifest entries.

    The check is needed because Open MPI's ompio layer can lose write errors.
    """
    own = np.asarray(rows_of(values, first, end), order="C")
    pieces = tuple(part.pieces_of(path.name, own, first, end))
    if name in placed.offsets:
        part.read_back(path, placed.offsets[name] + first * row_nbytes(values), name, pieces, own)
    return tuple(replace(piece, at=piece.start) for piece in pieces)
