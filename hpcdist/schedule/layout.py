"""Layouts of a distributed array: replicated, sharded at arbitrary offsets, or partial (not yet reduced).

A collective is a transition between two layouts. Partial to replicated is an all-reduce, partial to sharded is a
reduce-scatter, and sharded to replicated is an all-gather. Sharded to sharded covers resharding, expert migration and
restoring a checkpoint on a different number of ranks.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import NamedTuple


def near_equal(length: int, parts: int) -> list[int]:
    """Return the `parts + 1` boundaries that split `length` evenly. Some parts are empty if `parts > length`."""
    return [length * number // parts for number in range(parts + 1)]


def part(length: int, number: int, parts: int) -> slice:
    """Split `length` elements into `parts` near-equal ranges, and return the slice of the range with index `number`."""
    return slice(length * number // parts, length * (number + 1) // parts)


class Piece(NamedTuple):
    """The rows `start` to `stop - 1` of a distributed array, held by `rank`."""

    rank: int
    start: int
    stop: int


@dataclass(frozen=True)
class Layout:
    """The distribution of an array's rows (indices along its first axis) over ranks.

    Attributes:
        length: Number of rows in the whole array.
        pieces: The row ranges that ranks hold. Each rank stores its pieces contiguously, in this order.
        partial: Whether the ranks hold summands, so that the logical array is their sum.

    Raises:
        ValueError: If a range lies outside the array, a rank holds a row twice, or a summand does not cover all rows.
    """

    length: int
    pieces: tuple[Piece, ...]
    partial: bool = False

    def __post_init__(self) -> None:
        for piece in self.pieces:
            if not 0 <= piece.start <= piece.stop <= self.length or piece.rank < 0:
                raise ValueError(f"{piece} must lie within the {self.length} rows of the array and have a rank >= 0.")
            if self.partial and piece[1:] != (0, self.length):
                raise ValueError(
                    f"each piece of a partial layout must cover all {self.length} rows, got {piece}. "
                    "In a partial layout, each rank holds one term of a sum of whole arrays."
                )
        for one, other in pairwise(sorted(self.pieces)):
            if one.rank == other.rank and other.start < min(one.stop, other.stop):
                raise ValueError(f"rank {one.rank} holds rows {other.start}..{min(one.stop, other.stop) - 1} twice.")

    @classmethod
    def replicated(cls, length: int, ranks: Iterable[int]) -> Layout:
        """Return the layout in which each of `ranks` holds a full copy of an array of `length` rows."""
        return cls(length, tuple(Piece(rank, 0, length) for rank in ranks))

    @classmethod
    def summands(cls, length: int, ranks: Iterable[int]) -> Layout:
        """Return the layout of an unreduced array: each of `ranks` holds all `length` rows of one term of the sum."""
        return cls(length, cls.replicated(length, ranks).pieces, partial=True)

    @classmethod
    def sharded(cls, length: int, ranks: Sequence[int], offsets: Sequence[int] | None = None) -> Layout:
        """Return the layout in which each rank holds one contiguous shard.

        Args:
            length: Number of rows in the whole array.
            ranks: The rank that holds each shard, in shard order.
            offsets: First row of each shard. Default: near-equal shards.

        Returns:
            The sharded layout.

        Raises:
            ValueError: If `offsets` does not have one entry per rank, is not ascending, or does not start at 0.
        """
        if offsets is None:
            offsets = [part(length, number, len(ranks)).start for number in range(len(ranks))]
        cuts = [*offsets, length]
        if len(offsets) != len(ranks) or cuts != sorted(cuts) or cuts[0] != 0:
            raise ValueError(
                f"{len(ranks)} ranks need one offset each, ascending from 0 and at most {length}, got {list(offsets)}."
            )
        return cls(length, tuple(Piece(rank, *ends) for rank, ends in zip(ranks, pairwise(cuts), strict=True)))

    @cached_property
    def ranks(self) -> tuple[int, ...]:
        """The ranks in the layout, in ascending order, including ranks whose row ranges are empty."""
        return tuple(sorted({piece.rank for piece in self.pieces}))

    @cached_property
    def _by_rank(self) -> dict[int, tuple[tuple[int, Piece], ...]]:
        placed: dict[int, tuple[tuple[int, Piece], ...]] = {}
        for piece in self.pieces:
            before = placed.get(piece.rank, ())
            at = before[-1][0] + before[-1][1].stop - before[-1][1].start if before else 0
            placed[piece.rank] = (*before, (at, piece))
        return placed

    def held(self, rank: int) -> tuple[tuple[int, Piece], ...]:
        """Return (offset in the rank's local array, row range) for each range of the array's rows that `rank` holds."""
        return self._by_rank.get(rank, ())

    def rows(self, rank: int) -> int:
        """Return how many rows (indices along the first axis) of the distributed array `rank` holds."""
        return sum(piece.stop - piece.start for _, piece in self.held(rank))

    def cuts(self) -> Iterator[int]:
        """Yield 0, the array's length, and the start and stop of every rank's row ranges; unsorted, with duplicates."""
        yield from (0, self.length)
        for piece in self.pieces:
            yield from piece[1:]

    def __str__(self) -> str:
        ranks = _spans([piece.rank for piece in self.pieces])
        whole = all(piece[1:] == (0, self.length) for piece in self.pieces)
        if whole:
            return f"{'partial' if self.partial else 'replicated'}[{self.length}] on {ranks}"
        if self == Layout.sharded(self.length, self.ranks):
            return f"sharded[{self.length}] on {ranks}"
        return f"[{self.length}] as " + " ".join(f"{rank}:{start}..{stop}" for rank, start, stop in self.pieces)


def _spans(ranks: Sequence[int]) -> str:
    """Format ranks in the given order, abbreviating consecutive runs, as in "0..3,7"."""
    runs: list[list[int]] = []
    for rank in ranks:
        if runs and rank == runs[-1][-1] + 1:
            runs[-1][1:] = [rank]
        else:
            runs.append([rank])
    return ",".join("..".join(map(str, run)) for run in runs)
