"""Partition the rows of the arrays among the writer ranks, so that each writes about the same number of bytes."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from numpy.typing import NDArray

from hpcdist.checkpoint.layout import STATE, Shapes, row_nbytes, rows, rows_of, shapes_of, shard_name

LEAST = 4 << 20  # minimum bytes per writer; below this, an extra file costs more than it saves
PER_NODE = 4  # default maximum of writers per node; a few saturate its link to the file system

Share = dict[str, tuple[int, int]]  # array -> [first row, row after the last)


@dataclass(frozen=True)
class Writer:
    """A rank that writes part of a checkpoint, with its file name and its row range of each array."""

    rank: int
    file: str
    share: Share


def writers_of(arrays: Mapping[str, NDArray], ranks: Sequence[int], count: int) -> list[Writer]:
    """Choose the writer ranks and assign each a file and row ranges.

    Args:
        arrays: Arrays by name.
        ranks: Candidate ranks, in order of preference.
        count: Number of writers, or 0 for as many as get at least `LEAST` bytes each.
    """
    nbytes = sum(values.nbytes for values in arrays.values())
    number = min(len(ranks), count or max(1, nbytes // LEAST))
    parts = shares(shapes_of(arrays), number)
    names = [STATE] if number == 1 else [shard_name(k, number) for k in range(number)]
    return [Writer(*each) for each in zip(ranks, names, parts, strict=False)]


def spread(topology: Sequence[int], per_node: int) -> list[int]:
    """Return up to `per_node` ranks of each node, in round-robin order over the nodes."""
    seen: dict[int, int] = {}
    places = []
    for rank, node in enumerate(topology):
        seen[node] = seen.get(node, 0) + 1
        places.append((seen[node], rank))
    return [rank for place, rank in sorted(places) if place <= per_node]


def shares(shapes: Shapes, count: int) -> list[Share]:
    """Split the concatenated arrays at row boundaries into `count` parts of about equal size in bytes.

    Returns:
        One mapping from array name to row range per part. A part omits the arrays of which it has no rows. An array
        with zero rows goes to the first part.
    """
    total = sum(rows(kind) * row_nbytes(kind) for kind in shapes.values())
    cuts = [total * i / count for i in range(count + 1)]
    found: list[Share] = [{} for _ in range(count)]
    begin = 0
    for name, kind in shapes.items():
        nbytes, height, first = row_nbytes(kind), rows(kind), 0
        ends = [_row(cut - begin, nbytes, height) for cut in cuts[1:-1]] + [height]
        for share, end in zip(found, ends, strict=True):
            if end > first:
                share[name] = (first, end)
                first = end
        if not height:
            found[0][name] = (0, 0)
        begin += height * nbytes
    return found


def _row(offset: float, nbytes: int, most: int) -> int:
    """Return the index of the row that contains byte `offset`, for rows of `nbytes` bytes, clamped to [0, most]."""
    return most if nbytes == 0 else min(most, max(0, math.floor(offset / nbytes)))


def own_rows(arrays: Mapping[str, NDArray], share: Share) -> dict[str, NDArray]:
    """Return views of the rows that `share` selects from each array."""
    return {name: rows_of(arrays[name], first, end) for name, (first, end) in share.items()}
