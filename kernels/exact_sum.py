"""Exact sums of floating-point numbers, held in integer accumulators that can be added in any order.

An accumulator is an int64 vector. Its first `LIMBS` entries are the digits of the sum in base 2^32 and in units of
2^-1074, the smallest double. The last two count the summands that are not finite: those that could be +inf, and those
that could be -inf. A NaN counts as both.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.float_mode import in_default_mode
from hpcdist.kernels.host_loops import loops_for

LIMBS = 68  # EXACT_LIMBS in array_loops/loops.h; enough for 2^64 times the largest double
LIMB_BITS, FRACTION_BITS, UNIT = 32, 52, 1 << 1074
WIDTH = LIMBS + 2
BLOCK = 1 << 17  # elements that are converted at a time

Accumulator = NDArray[np.int64]


@in_default_mode
def accumulate(values: NDArray) -> Accumulator:
    """Return the accumulator of an array of floats with at most 64 bits. Up to 2^31 accumulators can be added."""
    total, flat = np.zeros(WIDTH, np.int64), values.ravel("K")
    length = 1 << 26 if flat.dtype == np.float64 and loops_for(flat) else BLOCK
    for start in range(0, flat.size, length):
        block = np.require(flat[start : start + length], np.float64, ("C", "A"))
        limbs = np.zeros(LIMBS + 1, np.int64)
        (loops.add_exactly if (loops := loops_for(block)) else add_exactly)(limbs, block)
        if limbs[LIMBS]:
            total[LIMBS:] |= not (block < math.inf).all(), not (block > -math.inf).all()
        total[:LIMBS] += limbs[:LIMBS]
        carries = total[: LIMBS - 1] >> LIMB_BITS
        total[: LIMBS - 1] -= carries << LIMB_BITS
        total[1:LIMBS] += carries
    return total


def add_exactly(limbs: Accumulator, values: NDArray[np.float64]) -> None:
    """Add the finite `values` to `limbs`, and set the entry after the limbs if there are others. The C loop's twin."""
    bits = values[np.isfinite(values)].view(np.int64)
    limbs[LIMBS] |= len(bits) < len(values)
    exponent, sign = bits >> FRACTION_BITS & 0x7FF, bits >> 63 | 1
    significand = bits & (1 << FRACTION_BITS) - 1 | np.minimum(exponent, 1) << FRACTION_BITS
    limb, shift = np.divmod(np.maximum(exponent - 1, 0), LIMB_BITS)
    rest = significand >> LIMB_BITS - shift
    digits = significand - (rest << LIMB_BITS - shift) << shift, rest & (1 << LIMB_BITS) - 1, rest >> LIMB_BITS
    for offset, digit in enumerate(digits):
        np.add.at(limbs, limb + offset, sign * digit)


@in_default_mode
def rounded(accumulator: Accumulator) -> float:
    """Return the double nearest to an accumulator's sum, with ties to even. An overflow gives an infinity."""
    *limbs, upward, downward = accumulator.tolist()
    if upward or downward:
        return math.nan if upward and downward else math.inf if upward else -math.inf
    total = sum(limb << LIMB_BITS * number for number, limb in enumerate(limbs) if limb)
    try:
        return float(total / UNIT)  # Python rounds a quotient of integers correctly
    except OverflowError:
        return math.inf if total > 0 else -math.inf
