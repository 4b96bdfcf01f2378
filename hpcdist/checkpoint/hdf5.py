"""Open HDF5 files to read them, and write them with plain system calls, leaving only their layout to the library.

HDF5 crashes the process if the disk fills up while a file is open, and it holds the GIL while it writes. It therefore
only sees an in-memory file, into which it writes a few kilobytes of metadata and in which it assigns each array an
offset. Metadata and arrays are then written with pwrite, at file system speed and concurrently with other threads.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import io
import os
import time
import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import h5py
import numpy as np
from h5py._objects import phil
from numpy.typing import NDArray

from hpcdist._version import require
from hpcdist.checkpoint.layout import StoredPiece, dataset_path
from hpcdist.util.atomic_files import opened
from hpcdist.util.storage import TRANSIENT

require("h5py")

ALIGNMENT = 1 << 20  # bytes: large arrays start on stripes of a parallel file system
OPTIONS: dict[str, Any] = {
    "libver": ("v108", "v110"),  # readable by HDF5 1.10
}
# Padding adds at most a sixteenth to an array. It counts, because copies and some file systems fill holes.
ALIGNED: dict[str, Any] = {"alignment_threshold": 16 * ALIGNMENT, "alignment_interval": ALIGNMENT}
COMPRESSED: dict[str, Any] = {"libver": ("v110", "v110")}  # the chunk index of HDF5 1.8 takes over 2 KiB per array
CHUNK = 1 << 20  # maximum bytes per compressed chunk; a chunk holds at least one row
BLOCK = 4 << 20  # bytes per write call: few calls, yet still in the CPU cache after checksumming
SLICE, LEAST = 0.02, 4096  # a rate-limited write covers SLICE seconds, and at least LEAST bytes
BEHIND = 0.1  # seconds of backlog that a rate-limited writer may catch up in a burst
WINDOW = 4  # blocks under writeback at a time, enough to keep the disk busy
CACHE_SLOTS = 100_003  # a prime well above the number of cached chunks, because two in one slot evict each other
# Older versions open linked files with the default locking, and read fill values if they are open with another.
PASSES_LOCKING_ON = h5py.version.hdf5_version_tuple >= (1, 14, 4)

# A data worker that is forked during a background save must not inherit h5py's lock. Only newer h5py does this itself.
os.register_at_fork(before=phil.acquire, after_in_parent=phil.release, after_in_child=phil.release)


def open_hdf5(path: Path, cache: int = 0) -> h5py.File:
    """Open an HDF5 file read-only, and hold no lock on it: it does not change, and some file systems cannot lock.

    HDF5 shares a file among all opens of a process that use one driver, and refuses those with other flags. The `log`
    driver is the default one plus a log, which stays off, so the program's own opens never meet this one.

    Args:
        path: The file.
        cache: Bytes of decompressed chunks to cache per array; 0 for HDF5's default.
    """
    access = h5py.h5p.create(h5py.h5p.FILE_ACCESS)
    access.set_fapl_log(b"", 0, 0)
    access.set_sieve_buf_size(0)  # or HDF5 reads 64 KiB for each scattered sample
    if cache:
        access.set_cache(0, CACHE_SLOTS, cache, 0)
    if not PASSES_LOCKING_ON:
        with suppress(OSError):  # any error but one of the lock recurs below
            file = h5py.File(h5py.h5f.open(os.fsencode(path), h5py.h5f.ACC_RDONLY, access))
            with suppress(OSError):
                fcntl.flock(file.id.get_vfd_handle(), fcntl.LOCK_UN)
            return file
    access.set_file_locking(False, False)
    return h5py.File(h5py.h5f.open(os.fsencode(path), h5py.h5f.ACC_RDONLY, access))


class SparseMemoryFile(io.RawIOBase):
    """A sparse in-memory file that captures the HDF5 metadata. Only the written byte ranges are stored."""

    def __init__(self) -> None:
        self.written: dict[int, bytes] = {}  # offset -> bytes
        self.nbytes = 0
        self._at = 0

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Move the file position, as `io.RawIOBase.seek` does."""
        self._at = offset + {os.SEEK_SET: 0, os.SEEK_CUR: self._at, os.SEEK_END: self.nbytes}[whence]
        return self._at

    def tell(self) -> int:
        """Return the file position."""
        return self._at

    def write(self, raw: Any) -> int:
        """Store `raw` at the current position, overwriting earlier data."""
        before = self.written.pop(self._at, b"")  # reinsert, so that dict order is write order
        self.written[self._at] = bytes(raw) + before[len(raw) :]
        self._at += len(raw)
        self.nbytes = max(self.nbytes, self._at)
        return len(raw)

    def readinto(self, buffer: Any) -> int:
        """Fill `buffer` from the current position. Unwritten ranges read as zeros."""
        view = memoryview(buffer)
        view[:] = bytes(len(view))
        for offset, raw in self.written.items():
            low, high = max(offset, self._at), min(offset + len(raw), self._at + len(view))
            if low < high:
                view[low - self._at : high - self._at] = raw[low - offset : high - offset]
        self._at += len(view)
        return len(view)

    def truncate(self, nbytes: int | None = None) -> int:
        """Set the file size to `nbytes`, or to the current position."""
        self.nbytes = self._at if nbytes is None else nbytes
        return self.nbytes


@dataclass(frozen=True)
class FileLayout:
    """The byte layout of an HDF5 file: metadata by offset, the offset of each uncompressed array, and the file size."""

    structures: Mapping[int, bytes]
    offsets: Mapping[str, int]
    nbytes: int


class Virtual(NamedTuple):
    """An array whose row ranges `spans` are in other files, in datasets named `source`."""

    source: str
    shape: tuple[int, ...]
    dtype: str
    spans: Iterable[StoredPiece]


def lay_out(
    arrays: Mapping[str, Any],
    compression: str = "none",
    attributes: Mapping[str, Any] | None = None,
    virtual: Mapping[str, Virtual] | None = None,
) -> FileLayout:
    """Compute the metadata and array offsets of an HDF5 file that holds `arrays`, without writing to disk.

    Uncompressed arrays only get a contiguous byte range, so only their `shape` and `dtype` are used.
    Compressed arrays and the file's `attributes` are returned as bytes, together with the HDF5 metadata.
    """
    memory = SparseMemoryFile()
    offsets = {}
    with h5py.File(memory, "w", **(OPTIONS | ALIGNED if compression == "none" else COMPRESSED)) as file:
        file.attrs.update(attributes or {})
        for name, values in arrays.items():
            if compression == "gzip" and values.ndim and values.size:
                _compress(file, name, values)
            elif (offset := _reserve(file, name, values)) is not None:
                offsets[name] = offset
        for name, each in (virtual or {}).items():
            add_virtual(file, name, each)
    return FileLayout(memory.written, offsets, memory.nbytes)


def add_virtual(file: h5py.File, name: str, array: Virtual) -> None:
    """Create a virtual dataset. h5py's `VirtualLayout` would take several times as long."""
    how = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
    whole = h5py.h5s.create_simple(array.shape)
    rest, corner = array.shape[1:], (0,) * (len(array.shape) - 1)
    for span in array.spans:
        block = (span.stop - span.start, *rest)
        source = h5py.h5s.create_simple((span.at + block[0], *rest))
        source.select_hyperslab((span.at, *corner), block)
        whole.select_hyperslab((span.start, *corner), block)
        names = (each.replace("%", "%%").encode() for each in (span.file, array.source))  # HDF5 takes them as patterns
        how.set_virtual(whole, *names, source)
    dtype = np.dtype(array.dtype)
    if dtype.kind == "f":
        how.set_fill_value(np.array([np.nan], dtype))  # for the rows of a missing file
    whole.select_all()
    h5py.h5d.create(file.id, name.encode(), h5py.h5t.py_create(dtype, logical=True), whole, how, _with_groups())


def _with_groups() -> Any:
    link = h5py.h5p.create(h5py.h5p.LINK_CREATE)
    link.set_create_intermediate_group(True)
    return link


def _reserve(file: h5py.File, name: str, values: NDArray) -> int | None:
    """Create and allocate a dataset without writing to it. Return its file offset, or None if it is empty."""
    how = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
    how.set_layout(h5py.h5d.CONTIGUOUS)
    how.set_alloc_time(h5py.h5d.ALLOC_TIME_EARLY)
    how.set_fill_time(h5py.h5d.FILL_TIME_NEVER)
    space = h5py.h5s.create_simple(values.shape) if values.shape else h5py.h5s.create(h5py.h5s.SCALAR)
    kind = h5py.h5t.py_create(values.dtype, logical=True)
    return h5py.h5d.create(file.id, name.encode(), kind, space, how, _with_groups()).get_offset()


def _compress(file: h5py.File, name: str, values: NDArray) -> None:
    """Store `values` as a chunked gzip dataset.

    The chunks are compressed with zlib directly, because zlib releases the GIL and the HDF5 library does not.
    """
    row = values[:1].nbytes
    shape = (max(1, min(len(values), CHUNK // row)), *values.shape[1:])
    path = dataset_path(name)
    data = file.create_dataset(path, values.shape, values.dtype, chunks=shape, shuffle=True, compression=1)
    for start in range(0, len(values), shape[0]):
        chunk = values[start : start + shape[0]]
        if len(chunk) < shape[0]:  # HDF5 requires the last chunk to be full size
            padding = np.zeros((shape[0] - len(chunk), *shape[1:]), values.dtype)
            chunk = np.concatenate([chunk, padding], dtype=values.dtype)  # the default is the native byte order
        shuffled = np.ascontiguousarray(chunk).reshape(-1, 1).view(np.uint8).T.tobytes()
        compressed = zlib.compress(shuffled, 1)
        with phil:  # h5py's lock around the HDF5 library, which h5py 3.12 does not take for this call
            data.id.write_direct_chunk((start, *[0] * (values.ndim - 1)), compressed)


Block = tuple[int, memoryview]  # offset in the file, bytes


def write(path: Path, layout: FileLayout, arrays: Mapping[str, NDArray], rate: int = 0) -> None:
    """Write and fsync a new HDF5 file. `layout` must have been computed for `arrays`.

    Raises:
        OSError: The file cannot be written. The error includes the path.
    """
    blocks = (block for name, at in layout.offsets.items() for block in blocks_of(arrays[name], at))
    write_blocks(path, layout, blocks, rate)


def blocks_of(values: NDArray, offset: int) -> Iterator[Block]:
    """Yield an array's bytes in C order as consecutive (file offset, bytes) blocks, starting at `offset`."""
    raw = np.ascontiguousarray(values).reshape(-1).view(np.uint8).data
    for start in range(0, len(raw), BLOCK):
        yield offset + start, raw[start : start + BLOCK]


def _paced(blocks: Iterable[Block], rate: int) -> Iterator[Block]:
    """Split (file offset, bytes) blocks into small slices, and yield at most `rate` bytes per second (0: no limit)."""
    if not rate:
        yield from blocks
        return
    due, most = time.monotonic(), max(LEAST, int(rate * SLICE))
    for offset, raw in blocks:
        for start in range(0, len(raw), most):
            time.sleep(max(0.0, due - time.monotonic()))
            part = raw[start : start + most]
            yield offset + start, part
            due = max(due, time.monotonic() - BEHIND) + len(part) / rate


def write_blocks(path: Path, layout: FileLayout, blocks: Iterable[Block], rate: int = 0) -> None:
    """Write and fsync a new HDF5 file from its precomputed layout and (file offset, bytes) blocks of array data.

    `rate` limits the write rate in bytes per second; 0 means no limit.

    Raises:
        OSError: The file cannot be written. The error includes the path.
    """
    structures = ((offset, memoryview(raw)) for offset, raw in layout.structures.items())  # includes compressed data
    try:
        with _created(path) as descriptor:
            window = _Window(descriptor)
            for offset, raw in _paced(chain(blocks, structures), rate):
                _write_at(descriptor, offset, raw)
                window.add(offset, len(raw))
            os.ftruncate(descriptor, layout.nbytes)
            os.fsync(descriptor)
    except OSError as error:  # Python omits the path from write errors
        why = f"{error.strerror}; {layout.nbytes} bytes could not be written; earlier checkpoints are unaffected"
        raise OSError(error.errno or errno.EIO, why, str(path)) from error


@contextmanager
def _created(path: Path) -> Iterator[int]:
    """Create a file in place of what a failed attempt has left, and free its space after an error."""
    path.unlink(missing_ok=True)
    try:
        with opened(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as descriptor:
            yield descriptor
    except OSError:
        with suppress(OSError):
            path.unlink()
        raise


Range = tuple[int, int]  # byte range [start, end) of a file


class _Window:
    """Flushes a file to disk while it is being written, and drops the flushed data from the page cache.

    Early writeback keeps the disk busy, which would otherwise idle until the fsync. Dropping pages matters because
    allocating page cache for a whole file can take longer than writing it.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._collected: Range | None = None  # written, but still too small to start writeback
        self._in_flight: deque[Range] = deque()

    def add(self, offset: int, nbytes: int) -> None:
        """Start flushing a newly written byte range to disk. If too many flushes are pending, wait for the oldest."""
        first, end = self._collected or (offset, offset)
        part = min(first, offset), max(end, offset + nbytes)
        self._collected = part if part[1] - part[0] < BLOCK else None
        if self._collected:
            return
        self._sync(part, SYNC_FILE_RANGE_WRITE)
        self._in_flight.append(part)
        if len(self._in_flight) > WINDOW:
            self._finish(self._in_flight.popleft())

    def _finish(self, part: Range) -> None:
        """Wait until a range is on disk, then drop it from the page cache."""
        self._sync(part, SYNC_FILE_RANGE_WAIT_BEFORE | SYNC_FILE_RANGE_WRITE | SYNC_FILE_RANGE_WAIT_AFTER)
        first, end = part
        with suppress(OSError):  # fadvise is only a hint
            os.posix_fadvise(self._descriptor, first, end - first, os.POSIX_FADV_DONTNEED)

    def _sync(self, part: Range, how: int) -> None:
        first, end = part
        if _sync_file_range(self._descriptor, first, end - first, how) == 0:
            return
        number = ctypes.get_errno()
        if number in DISK_ERRNOS:  # the kernel reports a write error once, so fsync would not repeat it
            raise OSError(number, os.strerror(number))


def _write_at(descriptor: int, offset: int, raw: memoryview) -> None:
    done = 0
    while done < len(raw):
        done += os.pwrite(descriptor, raw[done:], offset + done)


SYNC_FILE_RANGE_WAIT_BEFORE, SYNC_FILE_RANGE_WRITE, SYNC_FILE_RANGE_WAIT_AFTER = 1, 2, 4
DISK_ERRNOS = TRANSIENT  # real I/O errors; others mean sync_file_range is unavailable
_sync_file_range = ctypes.CDLL(None, use_errno=True).sync_file_range
_sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)
