"""Test buffers, and reference results computed without any collective.

Every (rank, index) pair holds a distinct value, so a misplaced chunk or a missing or duplicated contribution changes
the result.
"""

import math
from fractions import Fraction
from functools import reduce

import numpy as np

from hpcdist.kernels.reduce import DTYPES, average, binary

ROUNDING = {"float64": 2.0**-53, "float32": 2.0**-24, "float16": 2.0**-11, "bfloat16": 2.0**-8}


def bits(array):
    """View the array as unsigned integers, so that comparisons include NaN payloads and the sign of zero."""
    return array.view(f"u{array.itemsize}")


def bits_of_numbers(array):
    """Like `bits`, but treat all NaNs as equal: which NaN an addition returns depends on NumPy's compiler."""
    found = bits(array).copy()
    with np.errstate(invalid="ignore"):
        found[array != array] = np.iinfo(found.dtype).max
    return found


def in_order(values, op):
    """Reduce the rows in rank order. 16-bit types accumulate in float32 and are rounded once.

    For "avg", the rows are first divided by a power of two so that their sum cannot overflow.
    """
    if op == "avg" and values.dtype.kind == "i":
        return _integers(values, op)
    wide = np.dtype(np.float32) if values.itemsize == 2 else values.dtype
    rows, share = [row.astype(wide) for row in values], 2.0 ** -math.ceil(math.log2(len(values)))
    with np.errstate(all="ignore"):
        if op != "avg":
            return reduce(binary(op), rows).astype(values.dtype)
        total = reduce(np.add, [row * wide.type(share) for row in rows])
        average(total, len(values) * share)
        return total.astype(values.dtype)


def distinct(size, count, dtype, op="sum", seed=0):
    """Return distinct values of shape [size, count], shuffled independently of rank and index.

    Integers are odd for "prod", so that no product is a multiple of 2**32; otherwise they have both signs. Floats have
    both signs and magnitudes around 1, so that their sums and products depend on the reduction order.
    """
    dtype = DTYPES[dtype]
    number = np.random.default_rng(seed).permutation(size * count).reshape(size, count)
    if dtype.kind == "i":
        return (2 * number + 1 if op == "prod" else number - size * count // 2).astype(dtype)
    unsigned = np.dtype(f"u{dtype.itemsize}")
    one = int(bits(np.ones(1, dtype))[0])
    octave = int(bits(np.full(1, 2, dtype))[0]) - one
    stride = max(1, 2 * octave // max(1, size * count))  # over [0.5, 2) if there are enough floats in it
    pattern = one - stride * (size * count // 2) + stride * number
    values = pattern.astype(unsigned).view(dtype)
    return np.where(number % 3 == 0, -values, values)


def special(size, count, dtype, seed=0):
    """Return values of shape [size, count] with many signed zeros, infinities and NaNs (31 payloads per sign)."""
    dtype = DTYPES[dtype]
    kind = np.random.default_rng(seed).integers(0, 8, (size, count))
    values = np.select(
        [kind == k for k in range(4)], [0.0, -0.0, math.inf, -math.inf], distinct(size, count, dtype.name)
    ).astype(dtype)
    nan = bits(np.full((size, count), np.nan, dtype))
    nan |= (np.arange(size * count) % 31 + 1).reshape(size, count).astype(nan.dtype)  # payloads that fit in bfloat16
    nans = nan.view(dtype)
    return np.select([kind == 6, kind == 7], [nans, -nans], values)


def check(result, values, op):
    """Assert that `result` [count] is the reduction of `values` [size, count], up to rounding for floats."""
    dtype, size = result.dtype, len(values)
    if op in ("max", "min"):
        wanted = reduce({"max": np.maximum, "min": np.minimum}[op], values)
        np.testing.assert_array_equal(result, wanted)
    elif dtype.kind == "i":
        np.testing.assert_array_equal(result, _integers(values, op))
    else:
        exact, scale = _floats(values, op)
        error = np.abs(result.astype(np.float64) - exact)
        assert (error <= 1.01 * size * ROUNDING[dtype.name] * scale).all(), (result, exact)


def _integers(values, op):
    """Reduce with Python's unbounded integers and wrap around at the end."""
    columns = values.T.tolist()
    if op == "avg":
        return np.array([math.trunc(Fraction(sum(column), len(values))) for column in columns], values.dtype)
    wide = [math.prod(column) if op == "prod" else sum(column) for column in columns]
    unsigned = np.array([number % 2 ** (8 * values.itemsize) for number in wide], f"u{values.itemsize}")
    return unsigned.view(values.dtype)


def _floats(values, op):
    """Return (exact results, scale of the rounding error), both float64 arrays of shape [count]."""
    columns = values.T.astype(np.float64).tolist()
    if op == "prod":
        exact = np.array([float(math.prod(map(Fraction, column))) for column in columns])
        return exact, np.abs(exact)
    share = len(values) if op == "avg" else 1
    exact = np.array([math.fsum(column) / share for column in columns])
    return exact, np.array([math.fsum(map(abs, column)) / share for column in columns])
