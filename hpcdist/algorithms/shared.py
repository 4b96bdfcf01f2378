"""Intra-node all-reduce schedules for shared memory and bounce buffers.

On one node, every rank reduces its own chunk from all ranks, in rank order. Lowering turns these transfers into reads
and writes instead of messages. For host arrays, `collectives.choose.levels` chooses among these schedules and those of
`multilevel`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache

from hpcdist.algorithms import multilevel
from hpcdist.algorithms.direct import direct, pairs
from hpcdist.algorithms.halving_doubling import halving_doubling
from hpcdist.schedule.hierarchy import hierarchy_of
from hpcdist.schedule.ir import Rows, Schedule, Step


def shared(
    size: int, topology: Sequence[int] | None = None, outer: Callable[[int], Schedule] = halving_doubling
) -> Schedule:
    """Build an all-reduce that uses shared memory within each node and the algorithm `outer` between nodes.

    On several nodes, this is the multilevel all-reduce in which every rank is a leader.

    Steps: 2 on one node, otherwise 2 per level + steps(outer). Bytes sent per rank: as for `direct` or `hierarchical`,
    but intra-node transfers are memory accesses, not messages.

    Args:
        size: Number of ranks.
        topology: The node of each rank. Default: all ranks on one node.
        outer: Builds the all-reduce between nodes.
    """
    if topology is None or len(set(topology)) <= 1:
        return replace(direct(size), name="shared")
    if len(topology) != size:
        raise ValueError(f"the topology lists the nodes of {len(topology)} ranks, but there are {size}.")
    hierarchy = hierarchy_of(tuple(topology))
    slots = multilevel.Slots(hierarchy, int(hierarchy.sizes.max()))
    return replace(multilevel.allreduce(slots, outer(len(hierarchy.sizes))), name="shared")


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
