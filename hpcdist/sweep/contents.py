"""Input data and expected results of each collective. Every (rank, index) pair has its own pseudo-random value."""

from __future__ import annotations

from dataclasses import dataclass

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

    def before(self, rank: int) -> NDArray:
        """Return the input buffer of `rank`. Elements that the rank does not contribute hold a filler byte pattern."""
        match self.point.collective:
            case "allgather" | "gather":
                contributed = self.part(rank)
            case "bcast" | "scatter":
                contributed = slice(0 if rank else self.point.count)
            case _:
                return self._of(rank)
        buffer = self._poison()
        buffer[contributed] = self._of(rank, contributed)
        return buffer

    def result(self, rank: int) -> slice:
        """Return the slice of the buffer in which `rank` receives its result."""
        match self.point.collective:
            case "reduce_scatter" | "scatter":
                return self.part(rank)
            case "reduce" | "gather" if rank:
                return slice(0)
            case _:
                return slice(None)

    def after(self, rank: int) -> NDArray:
        """Return the expected result of the collective on `rank`.

        It has the elements that `result` selects. For a ping-pong it is the filler pattern, which is what a rank that
        does not take part must still hold.
        """
        part, every = self.part(rank), range(self.size)
        match self.point.collective:
            case "reduce_scatter":
                return self._reduced(part)
            case "reduce" | "gather" if rank:
                return np.empty(0, self.point.dtype)
            case "scatter":
                return self._of(0, part)
            case "allgather" | "gather":
                return np.concatenate([self._of(each, self.part(each)) for each in every])
            case "bcast":
                return self._of(0)
            case "alltoall":
                return np.concatenate([self._of(each, part) for each in every])
            case "pingpong":
                return self._poison()
            case _:
                return self._reduced(slice(0, self.point.count))

    def _poison(self) -> NDArray:
        return np.full(self.point.nbytes, POISON, np.uint8).view(self.point.dtype)

    def _of(self, rank: int, where: slice | None = None) -> NDArray:
        """Return the input values of `rank` in the slice `where`, by default the whole buffer."""
        start, stop = (0, self.point.count) if where is None else (where.start or 0, where.stop)
        return numbers.inputs(rank, self.size, stop - start, self.point.dtype, self.point.op, self.seed, start)

    def _reduced(self, where: slice) -> NDArray:
        count = where.stop - where.start
        return numbers.expected(self.size, count, self.point.dtype, self.point.op, self.seed, where.start)
