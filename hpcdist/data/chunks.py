"""How HDF5 stores an array, and reading its rows: scattered, or in order so that each chunk is decompressed once.

A band is the rows that share their chunks. With h5py's default chunks, a band has a 16th to a 128th of the array.

The validation and the import keep a band in memory, or above 384 MiB in a temporary file. NetCDF's missing values and
`--standardise` take further passes.
"""

from __future__ import annotations

import errno
import math
import os
import shutil
import tempfile
import weakref
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from importlib import import_module
from itertools import product
from operator import itemgetter
from pathlib import Path

import h5py
import numpy as np
from numpy.typing import NDArray

from hpcdist.checkpoint.reader import read_at
from hpcdist.kernels.host_loops import loops_for
from hpcdist.util.storage import NO_SPACE, is_transient

LONG_READ = 4 << 10  # bytes from which a system call or a chunk costs less than its contents
LARGEST_BAND = 384 << 20  # bytes in memory; a larger band passes through a temporary file
SOURCE_CACHES = 256 << 20  # bytes of cached chunks, for all sources of a virtual dataset together
MOST_NEIGHBOURS = 8  # samples that may be decompressed for each one that is used
SOURCE_SLOTS = 521  # of each source's cache; HDF5's default
LONG_ROW = 1 << 10  # bytes from which samples are read one by one
LONGEST_SPAN = 16 << 20  # bytes of short rows that are read at once, with the unwanted ones between them

Selection = tuple[slice, ...]


@dataclass(frozen=True)
class Chunking:
    """The chunks of an array. For a virtual dataset, they are those of the source that is the costliest to shuffle.

    Attributes:
        shape: The shape of a chunk; empty if the array is contiguous.
        nbytes: The size of a chunk, uncompressed.
        piece: If the chunks cut the samples, the bytes that are adjacent in both a chunk and a sample; otherwise 0.
        filters: The IDs of the HDF5 filters, such as compression. HDF5 reads a filtered chunk as a whole.
        spans: The first row of each source, and the rows in each of its bands, in the order of the rows.
        sources: The number of datasets that hold the values.
    """

    shape: tuple[int, ...] = ()
    nbytes: int = 0
    piece: int = 0
    filters: frozenset[int] = frozenset()
    spans: tuple[tuple[int, int], ...] = ((0, 1),)
    sources: int = 1

    @classmethod
    def of(cls, array: h5py.Dataset) -> Chunking:
        """Return the chunking of a dataset that is not virtual."""
        if not (chunks := array.chunks):
            return cls()
        properties = array.id.get_create_plist()
        filters = frozenset(properties.get_filter(index)[0] for index in range(properties.get_nfilters()))
        itemsize = array.dtype.itemsize
        cut = [axis for axis in range(1, array.ndim) if chunks[axis] != array.shape[axis]]
        piece = itemsize * math.prod(map(min, chunks[cut[-1] :], array.shape[cut[-1] :])) if cut else 0
        return cls(chunks, itemsize * math.prod(chunks), piece, filters, ((0, chunks[0]),))

    @classmethod
    def of_sources(cls, sources: Sequence[tuple[int, Chunking]], ndim: int) -> Chunking:
        """Return the chunking of a virtual dataset with `ndim` axes, from the first row and chunking of each source."""
        placed = [(first, source._with_axes(ndim)) for first, source in sources] or [(0, cls())]
        spans = {0: 1} | {first + row: height for first, source in placed for row, height in source.spans}
        costliest = max((source for _, source in placed), key=lambda source: (source.is_costly, source.nbytes))
        return replace(
            costliest,
            filters=frozenset().union(*(source.filters for _, source in placed)),
            spans=tuple(sorted(spans.items())),
            sources=sum(source.sources for _, source in placed),
        )

    def _with_axes(self, ndim: int) -> Chunking:
        """Return the chunking as part of an array with `ndim` axes. A source with fewer is taken for one sample."""
        if len(self.shape) in (0, ndim):
            return self
        return replace(self, shape=((1,) * ndim + self.shape)[-ndim:], spans=((0, 1),))

    def transposed(self) -> Chunking:
        """Return the chunking for reading the array with its axes in reverse order."""
        return replace(self, shape=self.shape[::-1], spans=((0, self.shape[-1]),)) if self.shape else self

    @property
    def height(self) -> int:
        """The number of rows in a band."""
        return self.shape[0] if self.shape else 1

    @property
    def has_short_pieces(self) -> bool:
        """Whether a sample takes many short system calls, unless HDF5 caches the chunks."""
        return 0 < self.piece < LONG_READ

    @property
    def is_costly(self) -> bool:
        """Whether a random sample costs far more than its own bytes."""
        if self.height == 1:
            return self.has_short_pieces and self.nbytes < LONG_READ
        return bool(self.filters) or self.has_short_pieces

    def is_too_slow(self, shape: tuple[int, ...], cache: int) -> bool:
        """Return whether each random sample decompresses many others, as an array of `shape` exceeds the `cache`."""
        if not self.filters or self.height <= MOST_NEIGHBOURS:
            return False
        return self.nbytes * math.prod(-(-size // step) for size, step in zip(shape, self.shape, strict=False)) > cache

    def band_of(self, row: int, rows: int) -> range:
        """Return the band of `row`, in an array with this many `rows`."""
        place = bisect_right(self.spans, row, key=itemgetter(0))
        first, height = self.spans[place - 1]
        end = min(rows, self.spans[place][0]) if place < len(self.spans) else rows
        start = row - (row - first) % height
        return range(start, min(start + height, end))


def with_cache(array: h5py.Dataset, file: h5py.File, name: str, nbytes: int) -> h5py.Dataset:
    """Close `array`, and open it again as `name` in `file`, with a chunk cache of `nbytes`."""
    access = h5py.h5p.create(h5py.h5p.DATASET_ACCESS)
    access.set_chunk_cache(SOURCE_SLOTS if nbytes else 0, nbytes, 0)
    array.id.close()  # the handles of an array share one cache
    return h5py.Dataset(h5py.h5d.open(file.id, name.encode(), access), readonly=True)


def with_bounded_caches(array: h5py.Dataset, file: h5py.File, name: str, chunking: Chunking) -> h5py.Dataset:
    """Return `array`, opened again if it is virtual, because HDF5 gives each source a whole cache of its own."""
    if not (array.is_virtual and chunking.shape):
        return array
    share = SOURCE_CACHES // chunking.sources
    if chunking.filters:
        return with_cache(array, file, name, share)
    return with_cache(array, file, name, max(share, chunking.nbytes) if chunking.has_short_pieces else 0)


def missing_filters(filters: Iterable[int]) -> list[int]:
    """Return those of `filters` that HDF5 lacks, after registering those of hdf5plugin if it is installed."""
    if missing := [number for number in filters if not h5py.h5z.filter_avail(number)]:
        with suppress(ImportError):
            import_module("hdf5plugin")
    return [number for number in missing if not h5py.h5z.filter_avail(number)]


def require_filters(array: h5py.Dataset, chunking: Chunking) -> None:
    """Raise `OSError` if `array` cannot be read for lack of a filter. Its writer may have skipped an optional one."""
    if not (array.size and (missing := missing_filters(chunking.filters))):
        return
    try:
        array[(0,) * array.ndim]
    except OSError as error:
        if is_transient(error):
            raise
        name = array.id.get_create_plist().get_filter_by_id(missing[0])[2].decode(errors="replace")
        raise OSError(
            f"{array.file.filename}: {array.name[1:]} needs the HDF5 filter {missing[0]} ({name.split(';')[0]}), which "
            "is not installed; `pip install hdf5plugin` adds the common ones, and HDF5_PLUGIN_PATH any other"
        ) from None


class ScatteredRows:
    """Reads any rows of an array while its file stays open. A contiguous array is read without HDF5 and the GIL."""

    def __init__(self, array: h5py.Dataset) -> None:
        self.array = array
        self._shape = array.shape
        self._dtype = array.dtype
        self._row_bytes = array.dtype.itemsize * math.prod(array.shape[1:])
        self._has_short_rows = not array.chunks and self._row_bytes < LONG_ROW
        file = array.file.id
        is_raw = (
            file.get_access_plist().get_driver() == h5py.h5fd.LOG  # that of `open_hdf5`, which has a descriptor
            and (0 if array.chunks else array.id.get_storage_size()) == array.nbytes  # counting chunks is slow
            and array.id.get_type() == h5py.h5t.py_create(array.dtype)  # otherwise HDF5 converts the values
        )
        self._offset = array.id.get_offset() if is_raw else None
        self._descriptor = file.get_vfd_handle() if is_raw else -1

    def take(self, rows: NDArray) -> NDArray:
        """Return the distinct `rows`, of which there is at least one."""
        first = int(rows.min())
        stop = int(rows.max()) + 1
        if first < 0 or stop > self._shape[0]:
            raise IndexError(f"rows {first} to {stop - 1} are not all among the {self._shape[0]} of {self.array.name}")
        is_dense = (stop - first) * self._row_bytes <= min(LONGEST_SPAN, LONG_READ * len(rows))
        if stop - first == len(rows) or (self._has_short_rows and is_dense):
            return self.array[first:stop][rows - first]
        values = np.empty((len(rows), *self._shape[1:]), self._dtype)
        if self._offset is None:
            order = np.argsort(rows)  # HDF5 needs increasing indices
            values[order] = self.array[rows[order]] if self._has_short_rows else self._in_runs(rows[order])
            return values
        offsets = self._offset + self._row_bytes * rows.astype(np.int64, copy=False)
        done = loops.read_rows(self._descriptor, offsets, values) if (loops := loops_for()) else 0
        for row in range(done, len(rows)):  # this also reports the error at which the C loop has stopped
            if read_at(self._descriptor, offsets[row], values[row : row + 1].reshape(-1).view(np.uint8)):
                raise OSError(f"the file ends within {self.array.name}")
        return values

    def _in_runs(self, rows: NDArray) -> NDArray:
        """Read the increasing `rows`. For chunks or long rows, one selection takes HDF5 far longer than its runs."""
        runs = np.split(rows, np.flatnonzero(np.diff(rows) > 1) + 1)
        return np.concatenate([self.array[run[0] : run[-1] + 1] for run in runs])


class RowReader:
    """Reads consecutive rows of an array, and keeps the rest of their band until the next rows are asked for.

    Args:
        read: Returns a selection of the array.
        shape: The array's shape.
        dtype: The type that `read` returns.
        chunking: The array's chunks.
        scratch: The folder for a band that is too large for memory. Default: the system's temporary folder.
    """

    def __init__(
        self,
        read: Callable[[Selection], NDArray],
        shape: tuple[int, ...],
        dtype: np.dtype,
        chunking: Chunking,
        scratch: Path | None = None,
    ) -> None:
        self.shape = shape
        self.dtype = dtype
        self._read = read
        self._chunking = chunking
        self._scratch = scratch
        self._row_bytes = dtype.itemsize * math.prod(shape[1:])
        self._kept = range(0)
        self._band: NDArray | _SpooledBand = np.empty(0)

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, rows: slice) -> NDArray:
        start, stop, _ = rows.indices(len(self))
        parts = []
        while start < stop:
            parts.append(self._first_part(start, stop))
            start += len(parts[-1])
        if len(parts) == 1:
            return parts[0]
        return np.concatenate(parts, dtype=self.dtype) if parts else np.empty((0, *self.shape[1:]), self.dtype)

    def _first_part(self, start: int, stop: int) -> NDArray:
        """Return some of the rows from `start`: whole bands, or a part of one."""
        if start not in self._kept:
            last = self._chunking.band_of(stop - 1, len(self))
            whole = stop if last.stop == stop else last.start
            if whole > start:
                return self._rows(start, whole)
            self._keep(range(start, last.stop))
        part = self._band[start - self._kept.start : stop - self._kept.start].copy()  # a view would keep the band
        if stop >= self._kept.stop:
            self.release()
        return part

    def _rows(self, start: int, stop: int) -> NDArray:
        return self._read((slice(start, stop), *(slice(None) for _ in self.shape[1:])))

    def _keep(self, rows: range) -> None:
        self.release()
        nbytes = len(rows) * self._row_bytes
        spooled = self._spooled(rows, nbytes) if nbytes > LARGEST_BAND else None
        if spooled is None:  # without space for a large band, its chunks are read once for each part
            rows = rows[: max(1, LARGEST_BAND // self._row_bytes)]
        self._band = self._rows(rows.start, rows.stop) if spooled is None else spooled
        self._kept = rows

    def _spooled(self, rows: range, nbytes: int) -> _SpooledBand | None:
        """Copy `rows` to a temporary file, unless that would take more than half of the free space."""
        try:
            if 2 * nbytes <= shutil.disk_usage(self._scratch or tempfile.gettempdir()).free:
                return _SpooledBand(self._read, rows, self.shape[1:], self.dtype, self._chunking, self._scratch)
        except OSError as error:
            if error.errno not in (*NO_SPACE, errno.EFBIG, errno.ENOENT):
                raise
        return None

    def release(self) -> None:
        """Free the band that is kept."""
        self._kept = range(0)
        self._band = np.empty(0)


class _SpooledBand:
    """A band in a temporary file without a name, as tiles that each have all its rows and consist of whole chunks."""

    def __init__(
        self,
        read: Callable[[Selection], NDArray],
        rows: range,
        sample: tuple[int, ...],
        dtype: np.dtype,
        chunking: Chunking,
        scratch: Path | None,
    ) -> None:
        self._shape = len(rows), *sample
        self._dtype = dtype
        self._file = tempfile.TemporaryFile(dir=scratch)  # noqa: SIM115, closed by the finalizer
        weakref.finalize(self, self._file.raw.close)
        self._tiles: list[tuple[int, Selection]] = []
        most_values = LARGEST_BAND // 4 // (len(rows) * dtype.itemsize)
        for tile in _tiles(sample, chunking.shape[1:] or sample, most_values):
            self._tiles.append((self._file.tell(), tile))
            self._file.write(np.ascontiguousarray(read((slice(rows.start, rows.stop), *tile))).view(np.uint8).data)
        self._file.flush()

    def __getitem__(self, rows: slice) -> NDArray:
        start, stop, _ = rows.indices(self._shape[0])
        values = np.empty((stop - start, *self._shape[1:]), self._dtype)
        for offset, tile in self._tiles:
            place = values[(slice(None), *tile)]
            raw = os.pread(self._file.fileno(), place.nbytes, offset + start * place[:1].nbytes)
            place[...] = np.frombuffer(raw, self._dtype).reshape(place.shape)
        return values


def _tiles(sample: tuple[int, ...], chunk: tuple[int, ...], most_values: int) -> Iterable[Selection]:
    """Divide a sample along the edges of its chunks, into tiles of at most `most_values` if a chunk allows that."""
    tile = list(sample)
    for axis, step in enumerate(chunk):
        fitting = most_values // (math.prod(tile) // tile[axis])
        if fitting < tile[axis]:
            tile[axis] = min(tile[axis], max(step, fitting - fitting % step))
    axes = zip(sample, tile, strict=True)
    return product(*([slice(first, first + step) for first in range(0, length, step)] for length, step in axes))
