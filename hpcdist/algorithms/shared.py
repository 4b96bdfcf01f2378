"""Intra-node all-reduce schedules for shared memory and bounce buffers.

`shared` is a hierarchical all-reduce with a direct reduce-scatter inside each node: every rank reduces its own chunk
from all local ranks, in rank order. `lower` turns these transfers into reads and writes instead of messages. If the
buffers are not in shared memory, the data passes through bounce buffers, using `one_shot` or `two_shot`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache

from hpcdist.algorithms.direct import direct, pairs, scatter_reduce
from hpcdist.algorithms.halving_doubling import halving_doubling
from hpcdist.algorithms.hierarchical import hierarchical
from hpcdist.schedule.ir import Rows, Schedule, Step


def shared(
    size: int, topology: Sequence[int] | None = None, outer: Callable[[int], Schedule] = halving_doubling
) -> Schedule:
    """Build an all-reduce that uses shared memory within each node and the algorithm `outer` between nodes.

    Steps: 2 on one node, otherwise 2 + steps(outer). Bytes sent per rank: as for `direct` or `hierarchical`, but
    intra-node transfers are memory accesses, not messages.

    Args:
        size: Number of ranks.
        topology: The node of each rank. Default: all ranks on one node.
        outer: Builds the all-reduce between nodes.
    """
    if topology is None or len(set(topology)) <= 1:
        return replace(direct(size), name="shared")
    return replace(hierarchical(size, topology, scatter_reduce, outer), name="shared")


@cache
def one_shot(size: int) -> Schedule:
    """Build the one-shot all-reduce for small buffers: every rank reads and reduces all other ranks' whole buffers.

    Steps: 1. Bytes sent per rank: (size - 1) * nbytes.
    """

    def make(rank: int | None) -> Rows:
        src, dst = pairs(size, rank)
        return Rows.of(src, dst, 0, reduce=True)

    return Schedule("one_shot", size, 1, (Step(make),) if size > 1 else (), alike=True)


@cache
def two_shot(size: int, pieces: int = 1) -> Schedule:
    """Build the two-shot all-reduce: a reduce-scatter and an all-gather in which all ranks exchange data directly.

    The buffer is split into `pieces` for pipelining: one piece is gathered while the next is reduced. Chunk p * size +
    r is rank r's share of piece p.

    Steps: pieces + 1. Bytes sent per rank: the same as `direct`.

    Args:
        size: Number of ranks.
        pieces: Number of pipeline pieces into which the buffer is split.

    Raises:
        ValueError: If `pieces` is less than 1.
    """
    if pieces < 1:
        raise ValueError(f"two_shot needs at least 1 piece, not {pieces}.")

    def step(number: int) -> Step:
        def make(rank: int | None) -> Rows:
            src, dst = pairs(size, rank)
            gathered = Rows.of(src, dst, (number - 1) * size + src, reduce=False)
            reduced = Rows.of(src, dst, number * size + dst, reduce=True)
            return Rows.concatenate([gathered] * (number > 0) + [reduced] * (number < pieces))

        return Step(make, ("two_shot", size) if 0 < number < pieces else None)

    steps = tuple(map(step, range(pieces + 1))) if size > 1 else ()
    return Schedule(f"two_shot:{pieces}", size, size * pieces, steps, alike=True)
