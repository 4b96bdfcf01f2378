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


def quartering_step(power: int, distance: int) -> Step:
    """Return the step that does the work of the halving steps at `distance` and at twice that, with three partners."""
    rank = np.tile(np.arange(power), 3)
    partner = rank ^ np.repeat([distance, 2 * distance, 3 * distance], power)
    quarter = power // (4 * distance)
    kept = quarter * bit_reversed(distance.bit_length() + 1)[partner % (4 * distance)]
    return Step.of(Rows.of(rank, partner, kept, count=quarter, reduce=True))


def halving_steps(power: int, radix: int = 2) -> tuple[Step, ...]:
    """Return the steps of a recursive-halving reduce-scatter for `power` = 2**k ranks, nearest partner first."""
    if radix not in (2, 4):
        raise ValueError(f"the radix of halving_doubling must be 2 or 4, got {radix}.")
    distances = (1 << k for k in range(0, power.bit_length() - 1, radix // 2))
    return tuple(
        quartering_step(power, distance) if radix == 4 and 4 * distance <= power else halving_step(power, distance)
        for distance in distances
    )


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
