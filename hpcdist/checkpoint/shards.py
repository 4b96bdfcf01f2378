"""How an array of a checkpoint is distributed over the ranks: replicated, sharded or per rank."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any
from weakref import WeakSet

import numpy as np
from numpy.typing import NDArray

from hpcdist.checkpoint.host import base_view, in_host
from hpcdist.device.transfers import restore_into
from hpcdist.schedule.layout import Layout

Range = tuple[int, int]

WHOLE_SHAPE = "_hpcdist_whole_shape"  # an attribute of a PyTorch parameter that is empty on all ranks but one
PIPELINES: WeakSet[object] = WeakSet()  # while this process has one, the ranks' weights belong to different stages


@dataclass(frozen=True)
class Sharded:
    """This rank's rows of an array that is distributed over the ranks.

    Attributes:
        values: The rows that `layout` gives this rank, in its order.
        layout: Which rank holds which rows. Every row needs a holder, and may have several with equal values.
    """

    values: NDArray
    layout: Layout


@dataclass(frozen=True)
class PerRank:
    """A value of which each rank has its own, such as the state of a random number generator.

    It can be restored only on the number of ranks that saved it. A restore fills arrays and dicts in place. To get any
    other value, read the `PerRank` from the restored state again.

    Attributes:
        values: This rank's array of any shape, plain value or nested state.
    """

    values: Any


@dataclass(frozen=True)
class Shard:
    """The most general form of a sharded array: ranges of its elements in C order, which need not be whole rows.

    A rank that holds nothing of an array may leave its name out.

    Attributes:
        values: The elements of all `ranges`, one after the other, in a C-contiguous array of any shape.
        shape: Shape of the whole array.
        ranges: (start, stop) of each range of elements that this rank holds.
    """

    values: NDArray
    shape: tuple[int, ...]
    ranges: tuple[Range, ...]

    @classmethod
    def whole(cls, values: NDArray) -> Shard:
        """Describe an array that this rank holds completely, and other ranks perhaps not at all."""
        return cls(values, values.shape, ((0, values.size),))

    @property
    def dtype(self) -> np.dtype:
        """The element type."""
        return self.values.dtype

    def parts(self) -> Iterator[tuple[int, int, NDArray]]:
        """Yield the start, the stop and a flat view of each range."""
        flat, at = base_view(self.values).reshape(-1), 0
        for start, stop in self.ranges:
            yield start, stop, flat[at : at + stop - start]
            at += stop - start

    def fill(self, start: int, source: NDArray) -> None:
        """Copy what this rank holds of `source`, which has the whole array's elements from `start` on."""
        flat = in_host(source).reshape(-1)
        for first, stop, part in self.parts():
            low, high = max(first, start), min(stop, start + flat.size)
            if low < high:
                restore_into(part[low - first : high - first], flat[low - start : high - start])


def per_rank_name(name: str, rank: int) -> str:
    """Return the name under which a checkpoint stores one rank's `PerRank` array."""
    return f"{name}/rank-{rank:05d}"


def separate(arrays: Mapping[str, Any], rank: int) -> tuple[dict[str, NDArray], dict[str, Shard]]:
    """Return the replicated arrays among `arrays`, and all others as `Shard` objects.

    Raises:
        ValueError: A sharded array does not have the rows that its layout gives `rank`.
    """
    replicated, shards = {}, {}
    for name, each in arrays.items():
        if isinstance(each, PerRank):
            shards[per_rank_name(name, rank)] = Shard.whole(each.values)
        elif isinstance(each, Sharded):
            shards[name] = _shard_of(name, each, rank)
        elif isinstance(each, Shard):
            shards[name] = each
        else:
            replicated[name] = base_view(each)
    for name, shard in shards.items():
        inside = all(0 <= start <= stop <= math.prod(shard.shape) for start, stop in shard.ranges)
        if not inside or shard.values.size != sum(stop - start for start, stop in shard.ranges):
            raise ValueError(f"{name} has {shard.values.size} elements, which does not fit the ranges {shard.ranges}")
    return replicated, shards


def _shard_of(name: str, sharded: Sharded, rank: int) -> Shard:
    values, layout = sharded.values, sharded.layout
    if layout.partial:
        raise ValueError(f"{name} has a partial layout; all-reduce it, or save it as PerRank")
    if not values.ndim or len(values) != layout.rows(rank):
        raise ValueError(f"{name} has shape {values.shape}, but its layout gives this rank {layout.rows(rank)} rows")
    row = math.prod(values.shape[1:])
    ranges = tuple((piece.start * row, piece.stop * row) for _, piece in layout.held(rank))
    return Shard(values, (layout.length, *values.shape[1:]), ranges)
