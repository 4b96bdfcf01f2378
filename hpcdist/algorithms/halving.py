"""Building blocks of recursive halving and doubling, including a step that handles non-power-of-two rank counts."""

from __future__ import annotations

import numpy as np

from hpcdist.schedule.ir import Ints, Rows, Step


def largest_power(size: int) -> int:
    """Return the largest power of two that does not exceed `size`."""
    return 1 << (size.bit_length() - 1)


def bit_reversed(bits: int) -> Ints:
    """Return the bit-reversal permutation of the integers below 2**bits."""
    order = np.zeros(1, np.int64)
    for _ in range(bits):
        order = np.concatenate([2 * order, 2 * order + 1])
    return order


def halving_step(power: int, distance: int) -> Step:
    """Return one step of recursive halving among `power` ranks, a power of two.

    Ranks i and i XOR `distance` each send the other half of the chunks that they still hold.

    The rank with the `distance` bit set keeps the upper half. Distances increase from step to step, so the largest
    messages go to the nearest ranks, and rank i ends with chunk bit_reversed(i).
    """
    rank = np.arange(power)
    half = power // (2 * distance)
    # the start of the range that earlier steps left to each rank
    first = np.tile(2 * half * bit_reversed(distance.bit_length() - 1), 2 * half)
    gives_lower = (rank & distance) != 0
    return Step.of(Rows.of(rank, rank ^ distance, np.where(gives_lower, first, first + half), count=half, reduce=True))


def halving_steps(power: int) -> tuple[Step, ...]:
    """Return the steps of a recursive-halving reduce-scatter for `power` = 2**k ranks, nearest partner first."""
    return tuple(halving_step(power, 1 << k) for k in range(power.bit_length() - 1))


def fold(size: int, chunks: int) -> Step:
    """Return the step that shrinks the participating ranks to p, the largest power of two <= `size`.

    The first 2 (size - p) ranks form pairs, and each even rank reduces its whole buffer into its odd neighbour.
    """
    even = np.arange(0, 2 * (size - largest_power(size)), 2)
    return Step.of(Rows.of(even, even + 1, 0, count=chunks, reduce=True))


def kept_by_fold(size: int) -> list[int]:
    """Return the p ranks that take part in recursive halving or doubling, for the largest power of two p <= `size`.

    The other ranks pass their data to a neighbour beforehand; see `fold`.
    """
    extra = size - largest_power(size)
    return [*range(1, 2 * extra, 2), *range(2 * extra, size)]
