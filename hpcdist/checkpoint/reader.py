"""Find and read checkpoints in a single process, without MPI. All data that is read is verified against checksums."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import h5py
import numpy as np
from numpy.typing import NDArray

from hpcdist.checkpoint import layout
from hpcdist.checkpoint.layout import COMMITTED, MANIFEST, ArrayEntry, Manifest, Piece, digest, rows_of
from hpcdist.compat.formats import NewerFormatError
from hpcdist.util.text_files import printable


class DamagedCheckpoint(RuntimeError):
    """Raised when a checkpoint is incomplete, unreadable or corrupt.

    Args:
        path: The damaged checkpoint.
        why: A description of the damage.
    """

    def __init__(self, path: Path, why: str) -> None:
        super().__init__(path, why)
        self.path = path
        self.why = why

    def __str__(self) -> str:
        return printable(f"damaged checkpoint {self.path}: {self.why}")


@dataclass(frozen=True)
class Checkpoint:
    """A handle to a committed checkpoint. It holds no array data; use `read` or `restore` to load the arrays.

    Attributes:
        path: The checkpoint's directory.
        manifest: The parsed manifest.json. `manifest.arrays` has the shape and dtype of each array.
    """

    path: Path
    manifest: Manifest

    @property
    def step(self) -> int:
        """The number of steps completed when the checkpoint was saved."""
        return self.manifest.step

    @property
    def metadata(self) -> dict[str, Any]:
        """The user metadata that was passed to `Store.save`."""
        return self.manifest.facts

    @property
    def facts(self) -> dict[str, Any]:
        """The same as `metadata`, under the name that the manifest and `hpcdist checkpoint` use."""
        return self.metadata


def committed(directory: Path) -> list[Path]:
    """List the committed checkpoints in a directory, without checking their contents.

    Args:
        directory: The directory that holds the step-N directories.

    Returns:
        Their paths, oldest first. Empty if `directory` does not exist.
    """
    found = {path: COMMITTED.fullmatch(path.name) for path in directory.glob("step-*")}
    steps = {path: int(match[1]) for path, match in found.items() if match}
    return sorted(steps, key=steps.__getitem__)


def newest(directory: Path) -> tuple[Checkpoint | None, list[DamagedCheckpoint]]:
    """Find the newest checkpoint with a valid manifest and correct file sizes. Array data is not read.

    Args:
        directory: The directory that holds the step-N directories. It is not modified.

    Returns:
        The checkpoint, or None if there is none, and one error for each newer checkpoint that is damaged.

    Raises:
        NewerFormatError: The checkpoint was written by a newer hpcdist.
    """
    damaged: list[DamagedCheckpoint] = []
    for path in reversed(committed(directory)):
        try:
            return inspect(path), damaged
        except (DamagedCheckpoint, FileNotFoundError) as error:
            if not os.path.lexists(path):  # a running job pruned it, so newer checkpoints exist
                return newest(directory)
            damaged.append(error if isinstance(error, DamagedCheckpoint) else DamagedCheckpoint(path, str(error)))
    return None, damaged


def inspect(path: Path) -> Checkpoint:
    """Open a checkpoint: read its manifest and check the size of every file. Array data is not read.

    Args:
        path: The directory of one checkpoint, such as checkpoints/step-00000120.

    Returns:
        A handle for `read` or `restore`.

    Raises:
        FileNotFoundError: `path` does not exist.
        DamagedCheckpoint: The manifest is invalid, or a file is missing or has the wrong size.
        NewerFormatError: The checkpoint was written by a newer hpcdist.
    """
    if not path.exists():
        raise FileNotFoundError(f"there is no checkpoint {path}")
    if not path.is_dir():
        raise DamagedCheckpoint(path, "the path is not a directory")
    manifest = read_manifest(path)
    for name, nbytes in manifest.files.items():
        check_size(path, name, nbytes)
    checkpoint = Checkpoint(path, manifest)
    for problem in incomplete(checkpoint):
        raise DamagedCheckpoint(path, problem)
    return checkpoint


def incomplete(checkpoint: Checkpoint) -> list[str]:
    """Return a message for each array whose manifest entry omits or repeats rows, or refers to an unlisted file."""
    manifest, found = checkpoint.manifest, []
    for name, entry in manifest.arrays.items():
        if not entry.complete:
            spans = ", ".join(f"{piece.start}..{piece.stop}" for piece in entry.pieces) or "none"
            rows = layout.rows(entry)
            found.append(f"the pieces of {name} ({spans}) do not cover each of its {rows} rows exactly once")
        unlisted = {piece.file for piece in entry.pieces if piece.file not in manifest.files}
        found += [f"{name} is stored in {file}, which the manifest does not list" for file in sorted(unlisted)]
    return found


def read_manifest(path: Path) -> Manifest:
    """Read and verify the manifest of the checkpoint at `path`. Raises `DamagedCheckpoint` if it is invalid."""
    try:
        return Manifest.load(path)
    except FileNotFoundError as error:
        raise DamagedCheckpoint(path, f"{MANIFEST} is missing") from error
    except NewerFormatError as error:
        raise NewerFormatError(f"{path}: {error}") from None
    except (OSError, ValueError) as error:
        raise DamagedCheckpoint(path, f"{MANIFEST}: {error}") from error


def check_size(path: Path, name: str, nbytes: int) -> None:
    """Raise `DamagedCheckpoint` unless the file `name` of the checkpoint at `path` has exactly `nbytes` bytes."""
    try:
        found = (path / name).stat().st_size
    except FileNotFoundError as error:
        raise DamagedCheckpoint(path, f"{name} is missing") from error
    except OSError as error:
        raise DamagedCheckpoint(path, f"{name}: {error}") from error
    if found != nbytes:
        raise DamagedCheckpoint(path, f"{name} has {found} bytes, but {nbytes} were written")


UNREADABLE = (OSError, KeyError, RuntimeError, ValueError, TypeError)  # h5py raises any of these for a corrupt file


def open_state(path: Path) -> h5py.File:
    """Open a checkpoint's HDF5 file read-only, without locking: it is immutable, and some file systems cannot lock."""
    return h5py.File(path, "r", locking=False)


def read_into(rows: NDArray, data: h5py.Dataset, start: int) -> None:
    """Fill `rows` from the dataset, beginning at row `start`. A scalar dataset counts as one row."""
    if not data.shape:
        rows[...] = data[()]
    elif rows.size:
        data.read_direct(rows, np.s_[start : start + len(rows)])


def named(name: str, entry: ArrayEntry, piece: Piece) -> str:
    """Describe a row range of the array `name` for an error message, such as "rows 0 to 99 of weights"."""
    return f"rows {piece.start} to {piece.stop - 1} of {name}" if entry.shape else name


class PieceReader(ExitStack):
    """Reads a checkpoint one piece (a checksummed range of an array's rows) at a time.

    Use it as a context manager: the checkpoint's files stay open until exit.
    """

    def __init__(self, checkpoint: Checkpoint) -> None:
        super().__init__()
        self.path = checkpoint.path
        self.entries = checkpoint.manifest.arrays
        self._files: dict[str, h5py.File] = {}

    def read(self, name: str, piece: Piece, rows: NDArray) -> None:
        """Read the row range `piece` of the array `name` into the contiguous buffer `rows`, and verify its checksum.

        Raises:
            DamagedCheckpoint: The piece cannot be read or does not match its checksum.
        """
        entry = self.entries[name]
        data = self.dataset(name, piece)
        with self._reading(name, piece):
            read_into(rows, data, piece.at)
        if digest(rows) != piece.digest:
            which = named(name, entry, piece)
            raise DamagedCheckpoint(self.path, f"{piece.file}: checksum mismatch in {which}, expected {piece.digest}")

    def check(self, name: str, piece: Piece) -> None:
        """Verify the checksum of the row range `piece` of the array `name`. Raises `DamagedCheckpoint` on failure."""
        entry = self.entries[name]
        self.dataset(name, piece)
        shape = (piece.stop - piece.start, *entry.shape[1:]) if entry.shape else ()
        self.read(name, piece, np.empty(shape, entry.dtype))

    def dataset(self, name: str, piece: Piece) -> h5py.Dataset:
        """Return the HDF5 dataset that holds the row range `piece` of the array `name`, after checking its shape.

        Call this before allocating memory for the rows, because a damaged manifest may state a huge size.

        Raises:
            DamagedCheckpoint: The dataset is unreadable, or lacks the dtype or shape that the manifest states.
        """
        entry, end = self.entries[name], piece.at + piece.stop - piece.start
        with self._reading(name, piece):
            data = self._file(piece.file)[name]
            if not isinstance(data, h5py.Dataset):
                raise ValueError("it is not a dataset")
            if (data.dtype.str, data.shape[1:]) != (entry.dtype, entry.shape[1:]) or end > layout.rows(data):
                found = f"{data.dtype}{list(data.shape)}"
                raise ValueError(f"the dataset is {found}, but the manifest has {entry.dtype}{list(entry.shape)}")
        return data

    @contextmanager
    def _reading(self, name: str, piece: Piece) -> Iterator[None]:
        try:
            yield
        except UNREADABLE as error:
            raise DamagedCheckpoint(self.path, f"{piece.file}: {name} cannot be read: {error}") from error

    def _file(self, name: str) -> h5py.File:
        if name not in self._files:
            self._files[name] = self.enter_context(open_state(self.path / name))
        return self._files[name]


def read(checkpoint: Checkpoint) -> dict[str, NDArray]:
    """Load all arrays of a checkpoint in this process and verify their checksums. Needs no MPI.

    Args:
        checkpoint: A checkpoint from `inspect` or `newest`.

    Returns:
        New NumPy arrays, by name.

    Raises:
        DamagedCheckpoint: Array data cannot be read or does not match its checksum.
    """
    entries = checkpoint.manifest.arrays
    arrays = {}
    with PieceReader(checkpoint) as contents:
        for name, entry in entries.items():
            for piece in entry.pieces:
                contents.dataset(name, piece)
            arrays[name] = np.empty(entry.shape, entry.dtype)
            for piece in entry.pieces:
                contents.read(name, piece, rows_of(arrays[name], piece.start, piece.stop))
    return arrays


def check(checkpoint: Checkpoint) -> None:
    """Verify all checksums of a checkpoint, holding only one checksummed range of rows in memory at a time.

    Raises:
        DamagedCheckpoint: Array data is damaged. Only the first problem is reported.
    """
    with PieceReader(checkpoint) as contents:
        for name in contents.entries:
            for piece in contents.entries[name].pieces:
                contents.check(name, piece)
