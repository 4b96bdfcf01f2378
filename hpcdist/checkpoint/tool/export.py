"""Export arrays of a checkpoint to one standalone HDF5, NumPy or PyTorch file."""

from __future__ import annotations

import errno
import importlib
import zipfile
from collections.abc import Callable, Iterator, Mapping
from fnmatch import fnmatchcase
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from hpcdist.checkpoint import hdf5
from hpcdist.checkpoint.layout import rows
from hpcdist.checkpoint.reader import Checkpoint, PieceReader
from hpcdist.checkpoint.tool.progress import Advance
from hpcdist.checkpoint.tool.rows import entry_nbytes, placeholder_array, read_rows
from hpcdist.util.atomic_files import replacing


class Arrays(Mapping[str, NDArray]):
    """A lazy mapping of selected checkpoint arrays. Each access reads and verifies the array; nothing is cached."""

    def __init__(self, contents: PieceReader, names: list[str], advance: Advance) -> None:
        self._contents, self._names, self._advance = contents, names, advance

    def __getitem__(self, name: str) -> NDArray:
        entry = self._contents.entries[name]
        values = read_rows(self._contents, name, 0, rows(entry))
        self._advance(values.nbytes)
        return values

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)

    def stand_ins(self) -> dict[str, NDArray]:
        """Return a placeholder for each selected array, with its shape and dtype but no data."""
        return {name: placeholder_array(self._contents.entries[name]) for name in self._names}


def matching(checkpoint: Checkpoint, pattern: str) -> list[str]:
    """Return the names of the checkpoint's arrays that match a shell pattern, in which `*` also matches slashes.

    If none matches, the pattern is tried as a group name: "optimizer" selects "optimizer/*".

    Raises:
        ValueError: No array matches.
    """
    names = list(checkpoint.manifest.arrays)
    found = [name for name in names if fnmatchcase(name, pattern)]
    found = found or [name for name in names if fnmatchcase(name, f"{pattern}/*")]
    if not found:
        raise ValueError(f"no array of {checkpoint.path} matches --only {pattern!r}; available: {', '.join(names)}")
    return found


def nbytes_of(checkpoint: Checkpoint, names: list[str]) -> int:
    """Return the total size in bytes of the named arrays."""
    return sum(entry_nbytes(checkpoint.manifest.arrays[name]) for name in names)


def export(checkpoint: Checkpoint, names: list[str], file: Path, advance: Advance) -> None:
    """Write the named arrays to `file` atomically and durably, in the format that its extension selects.

    Raises:
        DamagedCheckpoint: One of the arrays is damaged. `file` is unchanged.
        OSError: The file cannot be written.
    """
    with PieceReader(checkpoint) as contents, replacing(file) as draft:
        try:
            WRITERS[file.suffix](draft, Arrays(contents, names, advance))
        except OSError as error:
            error.filename = error.filename or str(file)  # Python omits the file name when the disk is full
            raise


def _write_hdf5(draft: Path, arrays: Arrays) -> None:
    """Write an HDF5 file, holding one array in memory at a time."""
    hdf5.write(draft, hdf5.lay_out(arrays.stand_ins()), arrays)


def _write_npz(draft: Path, arrays: Arrays) -> None:
    """Write an .npz file, holding one array in memory at a time.

    `numpy.savez` is not used, because it needs all arrays at once and rejects an array named "file".
    """
    with zipfile.ZipFile(draft, "x") as archive:
        for name, values in arrays.items():
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                np.lib.format.write_array(member, values, allow_pickle=False)


def _write_torch(draft: Path, arrays: Arrays) -> None:
    """Write a dictionary of tensors for `load_state_dict`. All arrays are in memory at once."""
    torch = importlib.import_module("torch")
    native = {name: values.astype(values.dtype.newbyteorder("="), copy=False) for name, values in arrays.items()}
    tensors = {name: torch.from_numpy(values) for name, values in native.items()}
    try:
        torch.save(tensors, draft)
    except RuntimeError as error:  # torch reports a full disk as a RuntimeError
        raise OSError(errno.EIO, f"torch could not write the file: {error}") from error


def torch_missing() -> str | None:
    """Return an error message if PyTorch, which .pt files need, cannot be imported. Otherwise return None."""
    try:
        importlib.import_module("torch")
    except ImportError as error:
        return f"writing .pt needs torch, which cannot be imported here ({error}); install it, or write .h5 or .npz"
    return None


WRITERS: dict[str, Callable[[Path, Arrays], None]] = {".h5": _write_hdf5, ".npz": _write_npz, ".pt": _write_torch}
