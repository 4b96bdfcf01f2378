"""Read arbitrary row ranges of a checkpoint's arrays, without loading whole arrays into memory."""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from hpcdist.checkpoint.layout import ArrayEntry
from hpcdist.checkpoint.reader import Checkpoint, PieceReader


def placeholder_array(entry: ArrayEntry) -> NDArray:
    """Return a read-only array that takes no memory and has the shape and dtype of a checkpoint manifest entry."""
    return np.broadcast_to(np.empty((), entry.dtype), entry.shape)


def entry_nbytes(entry: ArrayEntry) -> int:
    """Return the size in bytes of the array that a manifest entry describes."""
    return math.prod(entry.shape) * np.dtype(entry.dtype).itemsize


def state_nbytes(checkpoint: Checkpoint) -> int:
    """Return the total uncompressed size in bytes of a checkpoint's arrays."""
    return sum(entry_nbytes(entry) for entry in checkpoint.manifest.arrays.values())


def empty_rows(entry: ArrayEntry, count: int) -> NDArray:
    """Allocate an uninitialized buffer for `count` rows of an array. A 0-d array counts as one row."""
    return np.empty((count, *entry.shape[1:]) if entry.shape else (), entry.dtype)


def read_rows(contents: PieceReader, name: str, first: int, end: int) -> NDArray:
    """Read rows [first, end) of the array `name` from a checkpoint, and verify their checksums.

    Raises:
        DamagedCheckpoint: The stored data is damaged.
    """
    entry = contents.entries[name]
    values = empty_rows(entry, end - first)
    for piece in entry.pieces:
        low, high = max(first, piece.start), min(end, piece.stop)
        if (low, high) == (piece.start, piece.stop):
            contents.read(name, piece, values[low - first : high - first] if entry.shape else values)
        elif low < high:
            whole = read_rows(contents, name, piece.start, piece.stop)
            values[low - first : high - first] = whole[low - piece.start : high - piece.start]
    return values


def in_step(one: PieceReader, other: PieceReader, name: str) -> Iterator[tuple[int, NDArray, NDArray]]:
    """Read the array `name` from two checkpoints in matching row ranges, so that they can be compared.

    Shape and dtype must match, but the checkpoints may be sharded differently.

    Yields:
        (first row, rows of `one`, rows of `other`) for each range.
    """
    left, right = Cursor(one, name), Cursor(other, name)
    start = 0
    for stop in sorted({piece.stop for contents in (one, other) for piece in contents.entries[name].pieces}):
        yield start, left.rows(start, stop), right.rows(start, stop)
        start = stop


class Cursor:
    """Reads one array of a checkpoint from start to end, loading each checksummed range of rows only once."""

    def __init__(self, contents: PieceReader, name: str) -> None:
        self._contents, self._name = contents, name
        self._left = iter(contents.entries[name].pieces)
        self._values = np.empty(0)
        self._start = self._stop = -1

    def rows(self, start: int, stop: int) -> NDArray:
        """Return rows [start, stop) of the array.

        The rows must lie within one of the checkpoint's checksummed ranges, and must not precede an earlier request.
        """
        while self._stop < stop:
            piece = next(self._left)
            self._start, self._stop = piece.start, piece.stop
            self._values = np.empty(0)  # free the previous piece before allocating the next
            self._values = read_rows(self._contents, self._name, piece.start, piece.stop)
        return self._values[start - self._start : stop - self._start] if self._values.ndim else self._values
