"""Circulant all-reduce: the step count of halving-doubling and the traffic of a ring, for any number of ranks."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from hpcdist.schedule.algebra import Phases, mirror, then
from hpcdist.schedule.ir import Rows, Schedule, Step, reduce_scatter_to


def _reaches(size: int) -> Iterator[tuple[int, int]]:
    """Yield (distance to the peer, number of chunks to send) for each step of the circulant reduce-scatter.

    In each step, a rank sends half of the chunks that it still holds, until one is left.
    """
    left = size
    while left > 1:
        reach = (left + 1) // 2
        yield reach, left - reach
        left = reach


def _hand_on(size: int, reach: int, chunks: int) -> Step:
    """Return the step in which rank i sends `chunks` partial sums to rank j = (i + reach) % size, from chunk j up.

    A range that wraps around the end of the buffer is sent as two messages.
    """

    def make(rank: int | None) -> Rows:
        src = np.arange(size) if rank is None else np.array([rank - reach, rank]) % size
        dst = (src + reach) % size
        here = np.minimum(chunks, size - dst)
        rest = Rows.of(src, dst, 0, count=chunks - here, reduce=True)
        return Rows.concatenate([Rows.of(src, dst, dst, count=here, reduce=True), rest.select(rest.count > 0)])

    return Step(make)


def scatter_reduce(size: int) -> Schedule:
    """Build the reduce-scatter phase of the circulant all-reduce, after which rank i holds the sum of chunk i.

    In each step, a rank sends half of the chunks that it still holds: those farthest from its own chunk.

    Steps: ceil(log2(size)), of at most 2 messages per rank. Bytes sent per rank: (size - 1) / size * nbytes.
    """
    steps = tuple(_hand_on(size, reach, chunks) for reach, chunks in _reaches(size))
    return Schedule("circulant scatter_reduce", size, size, steps, reduce_scatter_to(np.arange(size)))


def all_gather(size: int) -> Schedule:
    """Build the all-gather phase by reversing `scatter_reduce`. This is Bruck's all-gather up to step order.

    Steps and bytes: the same as `scatter_reduce`.
    """
    return mirror(scatter_reduce(size), "circulant all_gather")


def circulant(size: int) -> Schedule:
    """Build an all-reduce by recursive halving on a circle of ranks, whose number need not be a power of two.

    In each step, every rank sends to one peer and receives from another. The largest messages go to the most distant
    ranks, so the network should be equally fast between all pairs. For powers of two, `halving_doubling` has the same
    cost and never splits a message in two.

    Steps: 2 ceil(log2(size)), of at most 2 messages per rank.
    Bytes sent per rank: 2 (size - 1) / size * nbytes, which is optimal.
    Source: Traeff, Optimal, non-pipelined reduce-scatter and allreduce algorithms, arXiv 2410.14234; Bruck et al., IEEE
    TPDS 8(11), 1997, for the all-gather.
    """
    return then(scatter_reduce(size), all_gather(size), "circulant")


PHASES = Phases(scatter_reduce, all_gather)
