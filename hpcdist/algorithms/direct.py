"""Direct all-reduce: every rank sends to every other rank at once. This is the naive reference algorithm."""

from __future__ import annotations

import numpy as np

from hpcdist.schedule.algebra import Phases, mirror, then
from hpcdist.schedule.ir import Ints, Rows, Schedule, Step, reduce_scatter_to


def pairs(size: int, rank: int | None) -> tuple[Ints, Ints]:
    """Return arrays (src, dst) of all pairs of distinct ranks, or only the pairs that include `rank` if it is given."""
    if rank is not None:
        others, me = np.delete(np.arange(size), rank), np.full(size - 1, rank)
        return np.concatenate([others, me]), np.concatenate([me, others])
    src, dst = np.divmod(np.arange(size * size), size)
    return src[src != dst], dst[src != dst]


def scatter_reduce(size: int) -> Schedule:
    """Build the reduce-scatter phase: every rank sends chunk d to rank d, which reduces in rank order.

    Steps: 1, of size - 1 messages per rank. Bytes sent per rank: (size - 1) / size * nbytes.
    """

    def make(rank: int | None) -> Rows:
        src, dst = pairs(size, rank)
        return Rows.of(src, dst, dst, reduce=True)

    steps = (Step(make),) if size > 1 else ()
    owner = np.arange(size)
    return Schedule("direct scatter_reduce", size, size, steps, reduce_scatter_to(owner), alike=True)


def all_gather(size: int) -> Schedule:
    """Build the all-gather phase: every rank sends its chunk to every other rank.

    Steps: 1, of size - 1 messages per rank. Bytes sent per rank: (size - 1) / size * nbytes.
    """
    return mirror(scatter_reduce(size), "direct all_gather")


def direct(size: int) -> Schedule:
    """Build an all-reduce from two all-to-all exchanges: a direct reduce-scatter and a direct all-gather.

    Steps: 2, of size - 1 messages per rank each. Bytes sent per rank: 2 (size - 1) / size * nbytes.
    Source: the definition of reduce-scatter and all-gather.
    """
    return then(scatter_reduce(size), all_gather(size), "direct")


PHASES = Phases(scatter_reduce, all_gather)
