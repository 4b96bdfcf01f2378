"""An HDF5 file that needs an import, as a data set: read from the launch's copy, or else imported as it is read."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import h5py
import numpy as np

from hpcdist.checkpoint.hdf5 import SparseMemoryFile
from hpcdist.data import data_file, hdf5_arrays, importing
from hpcdist.data.data_file import DataFile
from hpcdist.data.dataset import Dataset
from hpcdist.data.files import Checked, SourceFiles, close_file, open_file
from hpcdist.data.importing import FileContents
from hpcdist.data.tables.table_options import TableOptions


class ImportedDataset(Dataset):
    """The import of the HDF5 file `path`, with the same samples, order and digest whether or not it has a `copy`."""

    def __init__(self, path: Path, options: TableOptions, copy: Path | None = None) -> None:
        self._options = options
        self._copy = copy
        super().__init__(path)

    def _open(self, test_only: bool, checked: Checked | None) -> DataFile:
        return _ImportedFile(self.path, self._options, self._copy)


class _ImportedFile(DataFile):
    def __init__(self, path: Path, options: TableOptions, copy: Path | None) -> None:
        self._options = options
        self.copy = copy
        super().__init__(path, test_only=False, checked=None)

    def _open_source(self) -> h5py.File:
        with importing.advising_import(self.path, self._options):
            contents = importing.contents_of_hdf5(self.path, self._options, data_file.CACHE)
        self.reading = ascii((self._options, importing.VERSION, hdf5_arrays.describe_sources(self.path)))
        return h5py.File(_UnwrittenFile(contents), "r")

    def _watch_files(self) -> None:
        self._watch = None  # the import watches its source

    @property
    def is_too_slow(self) -> bool:
        """See `DataFile`."""
        file = open_file(self.path)
        try:
            chunkings = SourceFiles(file, self.description.datasets[: 2 if self.header.target_shape else 1]).chunking
            return any(
                chunking.transposed().is_too_slow(file[name].shape[::-1], data_file.CACHE)
                if "MATLAB_class" in file[name].attrs
                else chunking.is_too_slow(file[name].shape, data_file.CACHE)
                for name, chunking in chunkings.items()
            )
        finally:
            close_file(file)


class _UnwrittenFile(SparseMemoryFile):
    """The bytes of a contiguous HDF5 file with these `contents`, of which each read computes only its own."""

    def __init__(self, contents: FileContents) -> None:
        super().__init__()
        self._contents = contents
        self.written = dict(contents.layout.structures)
        self.nbytes = contents.layout.nbytes

    def readinto(self, buffer: Any) -> int:
        """Fill `buffer` from the current position."""
        start = self.tell()
        count = super().readinto(buffer)
        target = np.frombuffer(buffer, np.uint8)
        for name, offset in self._contents.layout.offsets.items():
            array = self._contents.arrays[name]
            row_bytes = array.dtype.itemsize * math.prod(array.shape[1:])
            low = max(start, offset)
            high = min(start + count, offset + row_bytes * array.shape[0])
            if low < high:
                first, skipped = divmod(low - offset, row_bytes)
                rows = array[first : math.ceil((high - offset) / row_bytes)]
                raw = np.ascontiguousarray(rows).reshape(-1).view(np.uint8)
                target[low - start : high - start] = raw[skipped : skipped + high - low]
        return count
