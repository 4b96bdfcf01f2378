"""Recursive-multiplying all-reduce: recursive doubling with several partners per step, and the same bits."""

from __future__ import annotations

import numpy as np

from hpcdist.algorithms.halving import largest_power
from hpcdist.schedule.ir import Ints, PairedRows, Rows, Schedule, Step, reduce_scatter_to

RADIX = 4


def _subtrees(size: int) -> list[Ints]:
    """Return the boundaries of the subtrees at each level of recursive doubling's tree of sums, from the ranks up."""
    pairs = size - largest_power(size)
    levels = [np.arange(size + 1)]
    if pairs:
        levels.append(np.append(np.arange(0, 2 * pairs, 2), np.arange(2 * pairs, size + 1)))
    while len(levels[-1]) > 2:
        levels.append(levels[-1][::2])
    return levels


def _exchange(parts: Ints, groups: Ints, order: Ints) -> tuple[Step, Ints]:
    """Return the step in which each rank gets the sums of the other parts of its group. Both are lists of boundaries.

    A group has up to four parts. A rank first adds the sum of its own part's partner, and then that of the other pair.
    `order` lists the ranks, in any order within each part. The second result does so for the groups: it interleaves
    their parts evenly, and each rank of a part serves the ranks of the group that are next to it there.
    """
    rank = np.arange(groups[-1])
    group = np.searchsorted(groups, rank, "right") - 1
    first_part = np.searchsorted(parts, groups)
    part_count = np.diff(first_part)[group]
    sizes = np.diff(parts)
    own_part = np.searchsorted(parts, rank, "right") - 1
    own = own_part - first_part[group]
    # A rank's position in its group, as a fraction between 0 and 1.
    numerator = 2 * ((np.argsort(order) - parts[own_part]) * part_count + own) + 1
    denominator = 2 * sizes[own_part] * part_count
    other_pair = ~own & 2
    rows = []
    for other, is_paired in ((own ^ 1, False), (other_pair, False), (other_pair + 1, True)):
        exists = other < part_count
        part = (first_part[group] + other)[exists]
        src = order[parts[part] + sizes[part] * numerator[exists] // denominator[exists]]
        rows.append(PairedRows.marking(Rows.of(src, rank[exists], 0, reduce=True), is_paired))
    return Step.of(Rows.concatenate(rows)), np.lexsort((numerator / denominator, group))


def _exchanges(size: int, radix: int) -> tuple[list[Step], Ints]:
    """Return all steps, and the order of the ranks after the last; see `_exchange`."""
    levels = _subtrees(size)
    top = len(levels) - 1
    merged = radix.bit_length() - 1
    steps = []
    order = np.arange(size)
    for level in range(0, top, merged):
        step, order = _exchange(levels[level], levels[min(level + merged, top)], order)
        steps.append(step)
    return steps, order


def quartering(size: int) -> Schedule:
    """Build a reduce-scatter in the messages of `recursive_multiplying`, each cut down to what its receiver needs.

    Steps: ceil(log2(size) / 2). Bytes sent per rank: (size - 1) / size * nbytes.
    """
    exchanges, owner = _exchanges(size, RADIX)
    first = np.argsort(owner)  # each rank needs `count` chunks from this one on
    count = np.ones(size, np.int64)
    steps: list[Step] = []
    for exchange in reversed(exchanges):
        src, dst = exchange.rows().src, exchange.rows().dst
        steps.insert(0, Step.of(Rows.of(src, dst, first[dst], count=count[dst], reduce=True)))
        np.minimum.at(first, src, first[dst])
        np.add.at(count, src, count[dst])
    alike = size.bit_count() == 1
    return Schedule("halving scatter_reduce", size, size, tuple(steps), reduce_scatter_to(owner), alike=alike)


def recursive_multiplying(size: int, radix: int = RADIX) -> Schedule:
    """Build an all-reduce in which groups of up to `radix` ranks exchange their whole buffers, for any number of ranks.

    A step of radix 4 covers two levels of the tree in which `recursive_doubling` adds, so the bits are the same. No
    rank is idle, so no last step has to deliver the result. It pays where a further message costs less than a latency.

    Steps: ceil(log2(size) / log2(radix)).
    Bytes sent per rank: (radix - 1) * nbytes per step; if size is no power of two, up to twice that.
    Source: Ruefenacht, Bull and Booth, Generalisation of recursive doubling for AllReduce, EuroMPI 2016.

    There is one radix for all steps, and surplus ranks are added as in `recursive_doubling`, to keep its bits.

    Raises:
        ValueError: If `radix` is not 2 or 4.
    """
    if radix not in (2, RADIX):
        raise ValueError(f"the radix of recursive_multiplying must be 2 or {RADIX}, got {radix}.")
    steps, _ = _exchanges(size, radix)
    return Schedule("recursive_multiplying", size, 1, tuple(steps), alike=size.bit_count() == 1)
