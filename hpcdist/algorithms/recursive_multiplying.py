"""Recursive-multiplying all-reduce: recursive doubling with several partners per step, and the same bits."""

from __future__ import annotations

import numpy as np

from hpcdist.algorithms.halving import largest_power
from hpcdist.schedule.ir import Ints, PairedRows, Rows, Schedule, Step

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


def _exchange(parts: Ints, groups: Ints) -> Step:
    """Return the step in which each rank gets the sums of the other parts of its group. Both are lists of boundaries.

    A group has up to four parts. A rank first adds the sum of its own part's partner, and then that of the other pair.
    """
    rank = np.arange(groups[-1])
    group = np.searchsorted(groups, rank, "right") - 1
    first_part = np.searchsorted(parts, groups)
    part_count = np.diff(first_part)[group]
    own = np.searchsorted(parts, rank, "right") - 1 - first_part[group]
    other_pair = ~own & 2
    rows = []
    for other, is_paired in ((own ^ 1, False), (other_pair, False), (other_pair + 1, True)):
        exists = other < part_count
        part = (first_part[group] + other)[exists]
        # The ranks of a part take turns, so that those of a short part share the further messages.
        src = parts[part] + (rank - groups[group])[exists] % np.diff(parts)[part]
        rows.append(PairedRows.marking(Rows.of(src, rank[exists], 0, reduce=True), is_paired))
    return Step.of(Rows.concatenate(rows))


def recursive_multiplying(size: int, radix: int = RADIX) -> Schedule:
    """Build an all-reduce in which groups of up to `radix` ranks exchange their whole buffers, for any number of ranks.

    A step of radix 4 covers two levels of the tree in which `recursive_doubling` adds, so the bits are the same. No
    rank is idle, so no last step has to deliver the result. It pays where a further message costs less than a latency.

    Steps: ceil(log2(size) / log2(radix)).
    Bytes sent per rank: (radix - 1) * nbytes per step; if size is no power of two, up to twice that.
    Source: Ruefenacht, Bull and Booth, Generalisation of recursive doubling for AllReduce, EuroMPI 2016.

    Raises:
        ValueError: If `radix` is not 2 or 4.
    """
    if radix not in (2, RADIX):
        raise ValueError(f"the radix of recursive_multiplying must be 2 or {RADIX}, got {radix}.")
    levels = _subtrees(size)
    top = len(levels) - 1
    merged = radix.bit_length() - 1
    steps = tuple(_exchange(levels[level], levels[min(level + merged, top)]) for level in range(0, top, merged))
    return Schedule("recursive_multiplying", size, 1, steps, alike=size.bit_count() == 1)
