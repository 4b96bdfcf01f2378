"""Partitioning of a flat buffer of segments (layers or tensors) into tiles for CUDA thread blocks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.device import CUDA, MAX_BLOCKS, Device

TILE = 4096  # maximum elements per tile: 16 KiB of float32, enough to amortize a block's start-up cost


def tiles_of(sizes: Sequence[int]) -> tuple[NDArray[np.int64], NDArray[np.int64], NDArray[np.int64]]:
    """Split consecutive segments of the given sizes into tiles, none of which spans two segments.

    Returns:
        The tile table [tiles, 3] with columns (begin, end, segment), the index of each segment's first tile
        [segments + 1], and the offset of each segment's first element [segments + 1].
    """
    offsets = np.concatenate(([0], np.cumsum(np.asarray(sizes, np.int64)))).astype(np.int64)
    tile_counts = -(-np.diff(offsets) // TILE)
    first = np.concatenate(([0], np.cumsum(tile_counts))).astype(np.int64)
    segment = np.repeat(np.arange(len(sizes)), tile_counts)
    begin = offsets[segment] + TILE * (np.arange(first[-1]) - first[segment])
    end = np.minimum(begin + TILE, offsets[segment + 1])
    return np.stack([begin, end, segment], axis=1).astype(np.int64), first, offsets


class Segments:
    """The layer boundaries of a flat buffer, stored on the device for kernels that work layer by layer.

    Each layer (segment) is split into tiles, which thread blocks process one at a time. Build this once and reuse it.
    """

    def __init__(self, sizes: Sequence[int], *, starts: Sequence[int] | None = None, on: Device = CUDA) -> None:
        """Split layers of `sizes` elements into tiles and copy their boundaries to the device.

        `starts` are their ascending offsets, if there are gaps between them. Raises ValueError if a size is negative.
        """
        if any(size < 0 for size in sizes):
            raise ValueError(f"segment sizes must not be negative, got {list(sizes)}")
        self.sizes = tuple(sizes)
        self.on = on
        table, first, offsets = tiles_of(sizes)
        if starts is not None:
            shifts = np.asarray(starts) - offsets[:-1]
            begin, end, segment = table.T  # views
            begin += shifts[segment]
            end += shifts[segment]
            offsets = np.array([*starts, starts[-1] + sizes[-1]], np.int64)
        self.count = int(offsets[-1])
        self.tiles = len(table)
        self._arrays = on.put(table.reshape(-1)), on.put(first), on.put(offsets)  # keeps the addresses below valid
        self.table, self.first, self.offsets = (np.uint64(on.address("a table", array)) for array in self._arrays)

    @property
    def blocks(self) -> int:
        """The number of CUDA thread blocks to launch: one per tile of the buffer, from 1 to `MAX_BLOCKS`."""
        return max(1, min(self.tiles, MAX_BLOCKS))


class SquaredNorms:
    """Computes the squared norm of each segment of a float32 array on the current GPU, in three launches."""

    def __init__(self, sizes: Sequence[int]) -> None:
        tiles, first, _ = tiles_of(sizes)
        self._count = len(tiles)
        self._tiles = CUDA.put(np.pad(tiles, ((0, 0), (0, 1))))  # as `LayerTile` in update.cu
        self._squares = CUDA.zeros(self._count + 1, np.float64)  # of each tile, followed by a zero
        numbers = first[:-1, None] + np.arange(np.diff(first).max(initial=1))
        self._tiles_of_segments = CUDA.put(np.where(numbers < first[1:, None], numbers, self._count))

    def __call__(self, values: Any) -> Any:
        """Return a new float64 device array with the results for `values`."""
        tiles, squares, flat = (
            np.uint64(CUDA.address("an array", each)) for each in (self._tiles, self._squares, values)
        )
        arguments = tiles, self._count, squares, flat, np.float32(1), np.float32(1)
        CUDA.launch("update", "squares_float32", min(self._count + 1, MAX_BLOCKS), arguments)
        return self._squares.take(self._tiles_of_segments).sum(axis=1)
