"""Input data and expected results of each collective. Every (rank, index) pair has its own pseudo-random value."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.schedule.layout import part
from hpcdist.sweep import inputs as numbers
from hpcdist.sweep.collectives import ALLREDUCE
from hpcdist.util.sizes import format_bytes

POISON = 0xA5  # pre-fills output buffers, so that an element that is never written fails the check


@dataclass(frozen=True)
class Point:
    """One point of a sweep: the element count, dtype, reduction operation and collective to measure."""

    count: int
    dtype: np.dtype
    op: str
    collective: str = ALLREDUCE

    @property
    def nbytes(self) -> int:
        """Size of the buffer in bytes."""
        return self.count * self.dtype.itemsize

    def __str__(self) -> str:
        return f"{format_bytes(self.nbytes)} {self.dtype.name} {self.op}"


class ValueBlock(NamedTuple):
    """A short range of a buffer, and a function that generates its values."""

    where: slice
    values: Callable[[], NDArray]


@dataclass(frozen=True)
class ReferenceData:
    """Generates every rank's test input and expected result for one collective, buffer size, dtype and operation.

    `size` is the number of ranks, and `seed` is the random seed.
    """

    point: Point
    size: int
    seed: int = 0

    def part(self, rank: int) -> slice:
        """Return the slice of the buffer that is the shard of `rank`."""
        return part(self.point.count, rank, self.size)

    def given(self, rank: int) -> slice:
        """Return the slice of the buffer that `rank` contributes."""
        match self.point.collective:
            case "allgather" | "gather":
                return self.part(rank)
            case "bcast" | "scatter" if rank:
                return slice(0, 0)
            case _:
                return slice(0, self.point.count)

    def before(self, rank: int) -> list[ValueBlock]:
        """Return the input buffer of `rank`. Elements that the rank does not contribute hold a filler byte pattern."""
        own = self.given(rank)
        return self._filler(0, own.start) + self._input(rank, own, own.start) + self._filler(own.stop, self.point.count)

    def result(self, rank: int) -> slice:
        """Return the slice of the buffer in which `rank` receives its result."""
        match self.point.collective:
            case "reduce_scatter" | "scatter":
                return self.part(rank)
            case "reduce" | "gather" if rank:
                return slice(0)
            case _:
                return slice(None)

    def after(self, rank: int) -> list[ValueBlock]:
        """Return the expected result of the collective on `rank`.

        It has the elements that `result` selects. For a ping-pong it is the filler pattern, which is what a rank that
        does not take part must still hold.
        """
        own = self.part(rank)
        whole = slice(0, self.point.count)
        shards = enumerate(map(self.part, range(self.size)))
        match self.point.collective:
            case "reduce_scatter":
                return self.reduced(own)
            case "reduce" | "gather" if rank:
                return []
            case "scatter":
                return self._input(0, own)
            case "allgather" | "gather":
                return [block for peer, shard in shards for block in self._input(peer, shard, shard.start)]
            case "bcast":
                return self._input(0, whole)
            case "alltoall":
                return [block for peer, shard in shards for block in self._input(peer, own, shard.start)]
            case "pingpong":
                return self._filler(0, self.point.count)
            case _:
                return self.reduced(whole)

    def reduced(self, source: slice) -> list[ValueBlock]:
        """Return the elements `source` of the reduction of all ranks' inputs."""
        return self._blocks(partial(numbers.expected, self.size), source, 0)

    def _filler(self, start: int, stop: int) -> list[ValueBlock]:
        return self._blocks(_poison, slice(start, stop), start)

    def _input(self, rank: int, source: slice, offset: int = 0) -> list[ValueBlock]:
        return self._blocks(partial(numbers.inputs, rank, self.size), source, offset)

    def _blocks(self, generate: Callable[..., NDArray], source: slice, offset: int) -> list[ValueBlock]:
        """Return the blocks that hold the elements `source` of a generated buffer, placed from `offset` onwards."""
        blocks = []
        for low, high in numbers.blocks(source.stop - source.start):
            values = partial(generate, high - low, self.point.dtype, self.point.op, self.seed, source.start + low)
            blocks.append(ValueBlock(slice(offset + low, offset + high), values))
        return blocks


def _poison(count: int, dtype: np.dtype, *_: object) -> NDArray:
    return np.full(count * dtype.itemsize, POISON, np.uint8).view(dtype)
