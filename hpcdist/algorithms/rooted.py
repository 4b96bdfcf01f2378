"""Schedules of the collectives that have a root: gather, scatter, and the alternatives to tree bcast and reduce."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from hpcdist.algorithms import ring
from hpcdist.algorithms.circulant import scatter_reduce as circulant_scatter_reduce
from hpcdist.schedule.algebra import mirror, not_into, owned_in_order, relabel
from hpcdist.schedule.ir import Contract, Ints, Rows, Schedule, Step, allgather_from, reduce_scatter_to


def _others(size: int, root: int) -> Ints:
    return np.delete(np.arange(size), root)


def _single_step(rows: Rows) -> tuple[Step, ...]:
    return (Step.of(rows),) if len(rows) else ()


def gather(size: int, root: int) -> Schedule:
    """Build a gather in which every rank r sends chunk r straight to `root`.

    Steps: 1. The root receives (size - 1) / size * nbytes, which is optimal.
    """
    others = _others(size, root)
    contract = Contract("relocate", np.arange(size), destination=np.full(size, root))
    return Schedule("direct gather", size, size, _single_step(Rows.of(others, root, others, reduce=False)), contract)


def scatter(size: int, root: int) -> Schedule:
    """Build a scatter in which `root` sends chunk r straight to rank r.

    Steps: 1. The root sends (size - 1) / size * nbytes, which is optimal.
    """
    others = _others(size, root)
    contract = Contract("relocate", np.full(size, root), destination=np.arange(size))
    return Schedule("direct scatter", size, size, _single_step(Rows.of(root, others, others, reduce=False)), contract)


def direct_reduce(size: int, root: int) -> Schedule:
    """Build a reduce in which every rank sends its whole buffer to `root`. It suits shared memory and few ranks.

    Steps: 1. The root receives (size - 1) * nbytes.
    """
    steps = _single_step(Rows.of(_others(size, root), root, 0, reduce=True))
    return Schedule("direct reduce", size, 1, steps, reduce_scatter_to([root]))


def direct_bcast(size: int, root: int) -> Schedule:
    """Build a broadcast in which every rank gets the buffer straight from `root`. It suits shared memory.

    Steps: 1. The root sends (size - 1) * nbytes.
    """
    return mirror(direct_reduce(size, root), "direct bcast")


def ring_reduce(size: int, root: int) -> Schedule:
    """Build a reduce for large buffers: a ring reduce-scatter, then a gather to `root`.

    Steps: size. No rank sends or receives more than 2 (size - 1) / size * nbytes.
    Source: Thakur, Rabenseifner and Gropp, IJHPCA 19(1), 2005.
    """
    first = owned_in_order(ring.scatter_reduce(size))
    steps = (*first.steps, *gather(size, root).steps)
    return replace(first, name="ring reduce", steps=steps, contract=reduce_scatter_to([root] * size), alike=False)


def circulant_reduce(size: int, root: int = 0) -> Schedule:
    """Build a reduce to `root` for large buffers and many ranks: a circulant reduce-scatter, then a binomial gather.

    Steps: 2 ceil(log2(size)). No rank sends or receives more than 2 (size - 1) / size * nbytes.
    """

    def gathered(distance: int) -> Step:
        src = np.arange(distance, size, 2 * distance)
        return Step.of(Rows.of(src, src - distance, src, count=np.minimum(distance, size - src), reduce=False))

    steps = (*circulant_scatter_reduce(size).steps, *(gathered(1 << k) for k in range((size - 1).bit_length())))
    schedule = Schedule("circulant reduce", size, size, steps, reduce_scatter_to([0] * size))
    return relabel(schedule, np.roll(np.arange(size), -root).tolist(), size) if root else schedule


def circulant_bcast(size: int, root: int) -> Schedule:
    """Build a broadcast by reversing `circulant_reduce`, without the transfers to `root`. Steps and bytes are alike."""
    schedule, is_root = mirror(circulant_reduce(size, root), "circulant bcast"), np.arange(size) == root
    return replace(schedule, steps=tuple(not_into(step, is_root) for step in schedule.steps))


def ring_bcast(size: int, root: int) -> Schedule:
    """Build a broadcast for large buffers: a scatter from `root`, then a ring all-gather that skips the root.

    Steps and bytes: as for `ring_reduce`.
    Source: Barnett et al., Interprocessor collective communication library, SHPCC 1994.
    """
    second, is_root = owned_in_order(ring.all_gather(size)), np.arange(size) == root
    steps = (*scatter(size, root).steps, *(not_into(step, is_root) for step in second.steps))
    return replace(second, name="ring bcast", steps=steps, contract=allgather_from([root] * size), alike=False)
