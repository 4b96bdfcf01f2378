"""Circulant all-reduce: the step count of halving-doubling and the traffic of a ring, for any number of ranks."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from hpcdist.schedule.algebra import Phases, mirror, then
from hpcdist.schedule.ir import Rows, Schedule, Step, reduce_scatter_to

MAX_RADIX = 8


def _reaches(size: int, radix: int) -> Iterator[tuple[int, int]]:
    """Yield (chunks that a rank keeps, chunks that it holds before) for each step of the circulant reduce-scatter."""
    if not 2 <= radix <= MAX_RADIX:
        raise ValueError(f"the radix of circulant must be from 2 to {MAX_RADIX}, got {radix}.")
    held = size
    while held > 1:
        reach = -(-held // radix)
        yield reach, held
        held = reach


def _hand_on(size: int, reach: int, held: int) -> Step:
    """Return the step in which rank i sends `reach` partial sums, from chunk j up, to each rank j = i + k * reach.

    The last of those ranks gets the rest of the `held` chunks. A range that wraps around the end of the buffer is sent
    as two messages.
    """

    def at_distance(distance: int, rank: int | None) -> Iterator[Rows]:
        src = np.arange(size) if rank is None else np.array([rank - distance, rank]) % size
        dst = (src + distance) % size
        chunks = min(reach, held - distance)
        here = np.minimum(chunks, size - dst)
        yield Rows.of(src, dst, dst, count=here, reduce=True)
        rest = Rows.of(src, dst, 0, count=chunks - here, reduce=True)
        yield rest.select(rest.count > 0)

    def make(rank: int | None) -> Rows:
        return Rows.concatenate(
            [rows for distance in range(reach, held, reach) for rows in at_distance(distance, rank)]
        )

    return Step(make)


def scatter_reduce(size: int, radix: int = 2) -> Schedule:
    """Build the reduce-scatter phase of the circulant all-reduce, after which rank i holds the sum of chunk i.

    In each step, a rank keeps 1 / radix of the chunks that it still holds: those nearest to its own chunk.

    Steps: ceil(log(size) / log(radix)), with up to radix - 1 peers. Bytes sent per rank: (size - 1) / size * nbytes.
    """
    steps = tuple(_hand_on(size, reach, held) for reach, held in _reaches(size, radix))
    return Schedule("circulant scatter_reduce", size, size, steps, reduce_scatter_to(np.arange(size)))


def all_gather(size: int, radix: int = 2) -> Schedule:
    """Build the all-gather phase by reversing `scatter_reduce`. This is Bruck's all-gather up to step order.

    Steps and bytes: the same as `scatter_reduce`.
    """
    return mirror(scatter_reduce(size, radix), "circulant all_gather")


def circulant(size: int, *, radix: int = 2) -> Schedule:
    """Build an all-reduce by recursive halving on a circle of ranks, whose number need not be a power of two.

    In each step, every rank sends to up to radix - 1 peers and receives from as many. The largest messages go to the
    most distant ranks, so the network should be equally fast between all pairs. For powers of two, `halving_doubling`
    has the same cost as radix 2, and never splits a message in two.

    Steps: 2 ceil(log(size) / log(radix)), of at most `radix` messages per rank.
    Bytes sent per rank: 2 (size - 1) / size * nbytes, which is optimal.
    Source: Traeff, Optimal, non-pipelined reduce-scatter and allreduce algorithms, arXiv 2410.14234; Bruck et al., IEEE
    TPDS 8(11), 1997, for the all-gather.

    A radix above 2 extends the source.
    """
    return then(scatter_reduce(size, radix), all_gather(size, radix), "circulant")


PHASES = Phases(scatter_reduce, all_gather)
