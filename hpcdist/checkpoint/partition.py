"""Partition a checkpoint's array rows among the ranks that write or read it, so that each has about as many bytes."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace
from numpy.typing import NDArray

from hpcdist.checkpoint.layout import (
    STATE,
    ArrayEntry,
    Shapes,
    StoredPiece,
    row_nbytes,
    rows,
    rows_of,
    shapes_of,
    shard_name,
)

LEAST = 4 << 20  # minimum bytes per writer; below this, an extra file costs more than it saves
PER_NODE = 4  # default maximum of writers per node; a few saturate its link to the file system
LEAST_READ = 256 << 10  # minimum bytes per reader
MANY_READERS = 64
LEAST_READ_OF_MANY = 4 << 20  # smaller blocks are sent packed, which would copy the whole state on every rank
ROUND = 32 << 20  # the most bytes that each reader reads between two exchanges
ROUNDS = 8  # a smaller state has shorter rounds, down to this fraction, because the last exchange overlaps nothing

Share = dict[str, tuple[int, int]]  # array -> [first row, row after the last)


@dataclass(frozen=True)
class Writer:
    """A rank that writes part of a checkpoint, with its file name and its row range of each replicated array."""

    rank: int
    file: str
    share: Share
    sharded: Mapping[str, Sequence[tuple[int, int]]] = field(default_factory=dict)  # row ranges of sharded arrays


def writers_of(arrays: Mapping[str, NDArray], ranks: Sequence[int], count: int) -> list[Writer]:
    """Choose the ranks that write a checkpoint, and assign each a file and a row range of each array.

    Args:
        arrays: Arrays by name.
        ranks: Candidate ranks, in order of preference.
        count: Number of writers, or 0 to use as many as possible while each still writes about 4 MiB or more.
    """
    nbytes = sum(values.nbytes for values in arrays.values())
    number = min(len(ranks), count or max(1, nbytes // LEAST))
    parts = shares(shapes_of(arrays), number)
    names = [STATE] if number == 1 else [shard_name(k, number) for k in range(number)]
    return [Writer(*each) for each in zip(ranks, names, parts, strict=False)]


def with_shards(
    writers: Sequence[Writer], sharded: Mapping[int, Mapping[str, Sequence[tuple[int, int]]]]
) -> list[Writer]:
    """Add to the `writers` of the replicated arrays each rank's row ranges of the sharded arrays."""
    if not sharded:
        return list(writers)
    replicated = {each.rank: each.share for each in writers if each.share}
    ranks = sorted({*replicated, *sharded})
    names = [STATE] if len(ranks) == 1 else [shard_name(k, len(ranks)) for k in range(len(ranks))]
    return [
        Writer(rank, name, replicated.get(rank, {}), sharded.get(rank, {}))
        for rank, name in zip(ranks, names, strict=True)
    ]


def spread(topology: Sequence[int], per_node: int) -> list[int]:
    """Return candidate ranks for writing a checkpoint: up to `per_node` per node, in round-robin order over the nodes.

    `topology` holds the node number of each rank.
    """
    seen: dict[int, int] = {}
    places = []
    for rank, node in enumerate(topology):
        seen[node] = seen.get(node, 0) + 1
        places.append((seen[node], rank))
    return [rank for place, rank in sorted(places) if place <= per_node]


def shares(shapes: Shapes, count: int) -> list[Share]:
    """Split arrays of the given shapes into `count` shards of about equal size in bytes, cutting only between rows.

    Returns:
        One mapping from array name to row range per shard. A shard omits the arrays of which it has no rows. An array
        with zero rows goes to the first shard.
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
    """Return a view of the rows that one rank writes of each array. `share` maps array names to row ranges."""
    return {name: rows_of(arrays[name], first, end) for name, (first, end) in share.items()}


class ReadBlock(NamedTuple):
    """Consecutive `rows` of a `piece` of the array `name`, which the rank `reader` reads in one call."""

    reader: int
    name: str
    piece: StoredPiece
    rows: StoredPiece


def rounds_of(entries: Mapping[str, ArrayEntry], topology: Sequence[int]) -> list[list[ReadBlock]]:
    """Give the readers even, consecutive ranges of the arrays' bytes, and return their blocks for each round.

    A row belongs to the reader and the round of its first byte. All nodes of `topology` get as many readers, in turn,
    so that their links carry equal loads.
    """
    total = sum(rows(entry) * row_nbytes(entry) for entry in entries.values())
    most_readers = max(MANY_READERS, total // LEAST_READ_OF_MANY)
    node_sizes = Counter(topology).values()
    ranks = spread(topology, min(node_sizes))
    readers = max(1, min(len(ranks), total // LEAST_READ, most_readers))
    readers -= readers % min(readers, len(node_sizes))
    share = max(1, math.ceil(total / readers))
    longest = ROUND * ROUNDS // min(max(len(node_sizes), ROUNDS), MANY_READERS)  # an exchange should cover many nodes
    per_round = min(longest, math.ceil(max(ROUND, share) / ROUNDS))
    rounds: list[list[ReadBlock]] = [[] for _ in range(math.ceil(share / per_round))]
    offset = 0
    for name, entry in entries.items():
        nbytes = row_nbytes(entry)
        for piece in entry.pieces:
            start = piece.start
            while start < piece.stop and nbytes:
                reader, within = divmod(offset, share)
                left = min(share - within, per_round - within % per_round)
                stop = min(piece.stop, start + math.ceil(left / nbytes))
                part = replace(piece, at=piece.at + start - piece.start, start=start, stop=stop)
                rounds[within // per_round].append(ReadBlock(ranks[reader], name, piece, part))
                offset += (stop - start) * nbytes
                start = stop
    return rounds
