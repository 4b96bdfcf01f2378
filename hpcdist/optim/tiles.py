"""The table of tiles through which a step packs, measures and updates all layers without Python for each of them."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.average import WIDENED_DTYPES
from hpcdist.optim.layers import LayerRange

Tiles = NDArray[np.int64]  # [tiles, 4]
START, STOP, LAYER, STATE = range(4)  # the columns: a range of the flat buffer, its layer, and its offset in the state
WHOLE = 1 << 62  # as the size of a tile: one for each layer
NATIVE = -1  # the format of an array that has the parameters' dtype
UNCACHED = 32 << 20  # bytes; the start of a larger buffer has left the caches by the time its end is written


def tile_table(layers: Sequence[LayerRange], size: int = WHOLE) -> Tiles:
    """Cut each layer into tiles of at most `size` elements. An empty layer has one empty tile."""
    rows = [
        (start, min(start + size, layer.stop), layer.number, layer.at + start - layer.start)
        for layer in layers
        for start in range(layer.start, max(layer.stop, layer.start + 1), size)
    ]
    return np.array(rows, np.int64).reshape(-1, 4)


def even_shares(tiles: Tiles, count: int) -> list[slice]:
    """Divide the rows of a table into `count` ranges with about as many elements."""
    elements_before = np.concatenate([[0], np.cumsum(tiles[:, STOP] - tiles[:, START])])
    ideal_starts = elements_before[-1] * np.arange(count) // count
    bounds = [*np.searchsorted(elements_before, ideal_starts).tolist(), len(tiles)]
    return [slice(start, stop) for start, stop in pairwise(bounds)]


def with_format(flat: NDArray[Any]) -> tuple[NDArray[Any], int]:
    """Return a flat host array and its format, as the C loops take them. bfloat16 has no buffer format of its own."""
    if flat.itemsize > 2:
        return flat, NATIVE
    name = "float16" if flat.dtype == np.float16 else "bfloat16"
    return flat.view(np.uint16), WIDENED_DTYPES.index(name)
