"""The open HDF5 file of a data set. It is opened again after an outage, watched for changes, and has chunk caches."""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import h5py
import numpy as np
import xxhash

from hpcdist.data.chunks import (
    LARGEST_BAND,
    LONG_READ,
    Chunking,
    RowReader,
    ScatteredRows,
    Selection,
    with_bounded_caches,
    with_cache,
)
from hpcdist.data.files import (
    Checked,
    FileChangedError,
    FileWatch,
    SourceFiles,
    close_file,
    import_command,
    naming_errors,
    open_file,
    raise_if_outage,
)
from hpcdist.data.header import Description, Header, format_of, read_attribute, row_bytes
from hpcdist.data.sample_source import SPLITS, VALIDATION, DataError
from hpcdist.data.unwritten import refuse_unwritten
from hpcdist.util.storage import exists, patiently, stamp

T = TypeVar("T")

ARRAYS = [f"{split}/{name}" for split in (*SPLITS, VALIDATION) for name in "xy"]
CACHE = 256 << 20  # most bytes of decompressed chunks that a rank caches
SMALL = 64 << 20  # a training set of up to this many bytes is kept in memory, however it is stored
LEAST_CACHE = 8 << 20  # HDF5's default since 2.0
MOST_READS = 64  # system calls for the pieces of one sample, above which its chunks are cached if that helps


class DataFile:
    """The arrays of a data set in an HDF5 file, opened read-only. See `Dataset` for the arguments and the errors.

    Attributes:
        header: The form of the arrays.
        description: What the import has recorded about them.
        identity: The file's `stamp`, and a hash of those of any `sources`. Ranks compare these to detect whether they
            opened the same file or separate copies.
        reading: What else the samples depend on, if they are imported as they are read.
        sources: The status of each other file that holds samples or labels, such as a virtual dataset's.
        checked: Those of the sources that another rank need not open to check them.
        copy: The contiguous copy from which the samples are read, if any.
        at_close: What `close` calls last, such as the deletion of that copy.
        windows: See `SampleSource.file_windows`.
    """

    reading = ""
    copy: Path | None = None
    at_close: Callable[[], None] | None = None
    windows = (1, 1)
    _watch: FileWatch | None = None
    _change: FileChangedError | None = None

    def __init__(self, path: Path, test_only: bool, checked: Checked | None) -> None:
        self.path = path
        self.checked = checked
        self._lock = threading.RLock()  # a thread that reads ahead may reopen the file
        self._cache_bytes = 0
        self._scattered: dict[str, list[ScatteredRows]] = {}  # by split; they last as long as the open file
        self._must_reopen = False
        self._arrays: dict[str, tuple[h5py.Dataset, h5py.Dataset]] = {}
        patiently(lambda: self._open(test_only, is_checked=checked is not None))
        self.identity: tuple[int, ...] = stamp(self._status)
        if stamps := [*map(stamp, self.sources.values())]:
            self.identity += (xxhash.xxh64_intdigest(repr(stamps).encode()),)

    def _open(self, test_only: bool, is_checked: bool) -> None:
        present = self.copy if self.copy and not exists(self.path) else self.path  # only rank 0 imports a source
        self._status = present.stat()
        self._file = open_file(self.copy) if self.copy else self._open_source()
        try:
            self.sources = self._find_sources()
            number = format_of(self._file, self.path)
            self._find_arrays()
            self.header = Header(self.path, self._file, self._arrays, number, test_only)
            self.description = Description(self.path, self._file, self.header.sample_shape)
            self._keep_chunks()
            self._watch_files()
            if not (is_checked or self.description.import_notes or self.description.encoding):
                for x, y in self._arrays.values():
                    refuse_unwritten(x, y)
        except BaseException as error:
            self.close()
            raise_if_outage(error, self.path)
            raise

    def _watch_files(self) -> None:
        arrays = [array for pair in self._arrays.values() for array in pair]
        self._watch = None if self.copy else FileWatch(self._file, arrays, self._status, self.sources)

    def _check_files(self) -> None:
        if self._watch:
            self._watch.check()

    def _open_source(self) -> h5py.File:
        return open_file(self.path, self._cache_bytes)

    def _find_sources(self) -> dict[Path, os.stat_result]:
        found = SourceFiles(self._file, ARRAYS, self.checked)
        self.checked = found.checked
        self._chunking = found.chunking
        return found.status

    def _reopen(self) -> None:
        if self.copy and exists(self.copy):
            self._file = open_file(self.copy)
            self._chunking = dict.fromkeys(self._chunking, Chunking())
        else:
            self.copy = None  # a network file system lets no reader keep a deleted file
            self._file = self._open_source()
            sources = self._find_sources()
            for path, now in {self.path: self.path.stat(), **sources}.items():
                before = self._status if path == self.path else self.sources.get(path)
                if not before or (now.st_size, now.st_mtime_ns) != (before.st_size, before.st_mtime_ns):
                    raise FileChangedError.of(path)
            self.sources = sources  # a new mount may have other inode numbers
        self._find_arrays()
        self._watch_files()
        self._must_reopen = False

    def has_samples_of(self, other: DataFile) -> bool:
        """Return whether both read the same unchanged files themselves, and in the same way."""
        return not (self.copy or other.copy) and (self.identity, self.reading) == (other.identity, other.reading)

    def read_from(self, copy: Path) -> None:
        """Read the samples from a contiguous copy of the file's arrays from now on."""
        with self._lock:
            self._close_files()
            self.copy = copy
            self._must_reopen = True
            self.access(lambda: None)

    def access(self, action: Callable[[], T]) -> T:
        """Call `action` patiently. Each further attempt opens the file again, because its handle may stay dead."""

        def attempt() -> T:
            with self._lock:
                if self._change:
                    raise self._change
                try:
                    if self._must_reopen:
                        self._reopen()
                    try:
                        return action()
                    finally:
                        self._check_files()
                except Exception as error:
                    self._must_reopen = True
                    self._close_files()
                    if isinstance(error, FileChangedError):
                        self._change = error
                    else:
                        raise_if_outage(error, self.path)
                    raise

        return patiently(attempt)

    def rows(self, split: str, name: str) -> RowReader:
        """Return the array "x" or "y" as it is stored, for one pass over its rows."""
        place = "xy".index(name)
        shape = self.header.sizes[split], *(self.header.sample_shape, self.header.target_shape)[place]

        def select(selection: Selection) -> np.ndarray:
            array = self._arrays[split][place]
            return array[selection] if array.ndim == len(shape) else array[selection[0]][:, np.newaxis]

        def read(selection: Selection) -> np.ndarray:
            with naming_errors(f"{self.path}: {split}/{name}"):
                return self.access(lambda: select(selection))

        return RowReader(read, shape, self.header.dtypes[split][place], self._chunking[f"{split}/{name}"])

    def scattered(self, split: str) -> list[ScatteredRows]:
        """Return the readers of random samples and labels of `split`. Call and use this within `access`."""
        if split not in self._scattered:
            if split == "train":
                self._stop_caching_chunks()
            self._scattered[split] = [*map(ScatteredRows, self._arrays[split])]
        return self._scattered[split]

    def attribute(self, name: str) -> Any:
        """Return the file's attribute `name`, or None."""
        return self.access(lambda: read_attribute(self._file, name))

    # --- the arrays and their chunks ---

    def _find_arrays(self) -> None:
        splits = (*SPLITS, VALIDATION) if VALIDATION in self._file else SPLITS
        self._arrays = {split: (self._array(split, "x"), self._array(split, "y")) for split in splits}

    def _large_arrays(self, split: str) -> tuple[h5py.Dataset, ...]:
        """Return the arrays that count towards the limits on memory: the samples, and array-valued targets."""
        return self._arrays[split] if self.header.target_shape else self._arrays[split][:1]

    def _large_chunkings(self) -> dict[str, Chunking]:
        """Return the chunking of the training samples, and of array-valued targets."""
        return {name: self._chunking[name] for name in ("train/x", "train/y")[: 2 if self.header.target_shape else 1]}

    def _needs_cache(self, array: h5py.Dataset, chunking: Chunking) -> bool:
        """Return whether a cache of whole chunks makes random samples of `array` cheaper."""
        if chunking.filters:
            return True
        if not chunking.has_short_pieces or row_bytes(array) <= MOST_READS * chunking.piece:
            return False
        return array.nbytes <= CACHE or chunking.height * chunking.piece <= 2 * LONG_READ

    def _stop_caching_chunks(self) -> None:
        """Make HDF5 read only the wanted rows of unfiltered training chunks. The validation is faster with a cache."""

        def uncached(array: h5py.Dataset, name: str) -> h5py.Dataset:
            if not array.chunks or self._needs_cache(array, self._chunking[name]):
                return array
            return with_cache(array, self._file, name, 0)

        self._check_files()
        x, y = self._arrays["train"]
        self._arrays["train"] = uncached(x, "train/x"), uncached(y, "train/y")
        self._watch_files()  # HDF5 may have opened a linked file again
        self._scattered.clear()

    def _array(self, split: str, name: str) -> h5py.Dataset:
        try:
            found = self._file[f"{split}/{name}"]
        except KeyError as error:
            raise_if_outage(error, self.path)
            found = None
        if not isinstance(found, h5py.Dataset) or found.shape is None:
            raise DataError(
                f"{self.path}: there is no array {split}/{name}; a data set has train/x, train/y, test/x and test/y. "
                f"For another HDF5 or NetCDF file, run `{import_command(self.path)}`, and use NEW.h5"
            )
        return with_bounded_caches(found, self._file, f"{split}/{name}", self._chunking[f"{split}/{name}"])

    def _keep_chunks(self) -> None:
        """Size HDF5's cache of decompressed chunks, and find the windows of stored runs."""
        packed = [array for split in self._arrays for array in self._large_arrays(split) if array.compression]
        shuffled = [array for array in self._large_arrays("train") if array.compression]
        if shuffled and sum(array.nbytes for array in packed) > CACHE:
            block = max(array.chunks[0] for array in shuffled)
            if block > 1:
                self.windows = block, max(1, CACHE // 2 // (block * sum(map(row_bytes, shuffled))))
        cached = [
            array
            for split, arrays in self._arrays.items()
            for name, array in zip("xy", arrays, strict=True)
            if array.chunks and self._needs_cache(array, self._chunking[f"{split}/{name}"])
        ]
        if cached:
            # The chunks at the edges reach beyond the array.
            self._cache_bytes = min(CACHE, max(LEAST_CACHE, 2 * sum(array.nbytes for array in cached)))
            self._close_files()
            self._file = self._open_source()
            self._find_arrays()

    @property
    def is_costly(self) -> bool:
        """Whether the training set is too large for memory, and its chunks cannot be shuffled cheaply."""
        is_large = self.header.sizes["train"] * self.header.sample_bytes > SMALL or self.windows != (1, 1)
        return is_large and any(chunking.is_costly for chunking in self._large_chunkings().values())

    @property
    def is_too_slow(self) -> bool:
        """Whether each batch of a full shuffle would decompress many times its size."""
        arrays = zip(self._large_chunkings().values(), self._large_arrays("train"), strict=True)
        return any(chunking.is_too_slow(array.shape, CACHE) for chunking, array in arrays)

    def harm(self) -> str:
        """Describe what it does to training that the file `is_costly`."""
        name, chunking = next(item for item in self._large_chunkings().items() if item[1].is_costly)
        cause = f"{name} has {'compressed or filtered ' if chunking.filters else ''}chunks of {list(chunking.shape)}"
        return f"{cause}, so each sample is read with many others or in many pieces, which is slow"

    @property
    def bands(self) -> int:
        """The number of parts of the training set that share no chunk."""
        return math.ceil(self.header.sizes["train"] / max(each.height for each in self._large_chunkings().values()))

    @property
    def needs_scratch(self) -> bool:
        """Whether the validation passes such a part through a temporary file."""
        return self.header.sizes["train"] * self.header.sample_bytes > LARGEST_BAND * self.bands

    def close(self) -> None:
        """Close the file."""
        with self._lock:
            self._close_files()
        if self.at_close:
            self.at_close()

    def _close_files(self) -> None:
        self._watch = None
        self._scattered.clear()
        close_file(self._file)
        for array in (array for pair in self._arrays.values() for array in pair):
            array.id.close()  # one behind an external link keeps its own file open
