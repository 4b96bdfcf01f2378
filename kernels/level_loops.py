"""Numba-compiled loops for gradient compression: uniform quantization, sign quantization and digit packing.

Results are bitwise identical to the NumPy code in `hpcdist.codecs`. The inner loops are branch-free so that they
vectorize. All arguments are addresses or counts. A code is a quantized value: a small integer stored as float32.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from llvmlite import ir
from numba import carray, types
from numpy.typing import NDArray

from hpcdist.kernels.native import elements_at, inner, intrinsic

ZERO, ONE, TWO = np.float32(0), np.float32(1), np.float32(2)
WORD = np.uint64(0)


@intrinsic
def _bits_of(_context: Any, number: Any) -> Any:
    """Reinterpret a float32 as uint32."""
    return types.uint32(types.float32), lambda _context, builder, _, values: builder.bitcast(values[0], ir.IntType(32))


@intrinsic
def _number_of(_context: Any, bits: Any) -> Any:
    """Reinterpret a uint32 as float32."""
    return types.float32(types.uint32), lambda _context, builder, _, values: builder.bitcast(values[0], ir.FloatType())


@inner
def _floats(address: int, start: int, count: int) -> NDArray:
    """Return a view of `count` elements, starting at index `start`, of the float32 array at `address`."""
    return carray(elements_at(address + 4 * start, ZERO), count)


@inner
def _starts(count: int, length: int) -> range:
    """Return the start index of each block when `count` elements are split into blocks of `length`.

    The step is clamped to at least 1, because a possible zero step would need the Python runtime to raise an error.
    """
    return range(0, count, max(1, length))


# --- Packing codes into 64-bit words ---


def pack(codes: int, words: int, count: int, digits: int, base: int, tile: int) -> None:
    """Pack small integers into `count` uint64 `words`, each of which holds `digits` digits in base `base`.

    `codes` is the address of the integers, stored as float32 [digits, count]. `tile` words are processed at a time.
    """
    for start in _starts(count, tile):
        size = min(tile, count - start)
        packed = carray(elements_at(words + 8 * start, WORD), size)
        for i in range(size):
            packed[i] = 0
        for digit in range(digits):
            row = _floats(codes, digit * count + start, size)
            for i in range(size):
                packed[i] = packed[i] * np.uint64(np.uint32(base)) + np.uint64(np.uint32(np.int32(row[i])))


@inner
def _divmod(word: Any, by: Any, inverse: float) -> tuple[float, float]:
    """Return (word // by, word % by), using `inverse` = 1 / by because integer division is slower."""
    higher = np.int64(np.float64(word) * inverse)  # may be off by one; corrected below
    rest = np.int64(word - np.uint64(higher) * by)
    off = np.int64(rest >= np.int64(by)) - np.int64(rest < 0)
    return np.float64(higher + off), np.float64(rest - off * np.int64(by))


def unpack(codes: int, words: int, count: int, digits: int, base: int, tile: int, scratch: int) -> None:
    """Extract the base-`base` digits of `count` uint64 `words` into `codes`, a float32 [digits, count] array.

    Each word is first split into two halves that float64 represents exactly. `scratch` must hold float64 [2, tile].
    """
    power, inverse = np.uint64(1), 1 / base
    for _ in range(digits // 2):
        power *= np.uint64(base)
    high, low = carray(elements_at(scratch, inverse), tile), carray(elements_at(scratch + 8 * tile, inverse), tile)
    for start in _starts(count, tile):
        size = min(tile, count - start)
        packed = carray(elements_at(words + 8 * start, WORD), size)
        for i in range(size):
            high[i], low[i] = _divmod(packed[i], power, 1 / np.float64(power))
        for place in range(digits):
            half = low if place < digits // 2 else high
            row = _floats(codes, (digits - 1 - place) * count + start, size)
            for i in range(size):
                above = np.floor((half[i] + 0.5) * inverse)
                row[i], half[i] = half[i] - above * base, above


# --- Uniform quantization ---


def largest(values: int, count: int, block: int, found: int) -> None:
    """Write to `found` the value of largest magnitude in each group of `block` float32 values.

    NaN counts as largest, and -x wins a tie with x.
    """
    for start in _starts(count, block):
        given, most = _floats(values, start, min(block, count - start)), np.uint32(0)
        for i in range(len(given)):
            bits = _bits_of(given[i])
            most = max(most, np.uint32(bits << 1 | bits >> 31))
        _floats(found, start // block, 1)[0] = _number_of(np.uint32(most >> 1 | most << 31))


def to_levels(values: int, count: int, block: int, steps: int, codes: int, base: int, drawn: int) -> None:
    """Quantize `values` into `codes`: divide each value by its block's step size, round, and add base // 2.

    If `drawn` is 0, values are rounded to nearest. Otherwise `drawn` is the address of `count` random uint16 values
    that are used for stochastic rounding.
    """
    most, top = np.float32(base // 2), np.float32(base - 1)
    last = np.float32(2.0**-7 - 1) * most
    for start in _starts(count, block):
        size, step = min(block, count - start), _floats(steps, start // block, 1)[0]
        given, found = _floats(values, start, size), _floats(codes, start, size)
        chance = carray(elements_at(drawn + 2 * start, np.uint16(0)), size)
        step = step if step != 0 else np.float32(np.inf)
        for i in range(size):
            exact = given[i] / step
            code = np.rint(exact)
            if drawn:
                other = np.floor(exact + np.float32(chance[i]) * np.float32(2.0**-16))
                code = code if (code == exact) | (exact < last) else other
            code += most
            code = code if code > ZERO else ZERO  # also maps NaN to 0
            found[i] = code if code < top else top


def from_levels(values: int, count: int, block: int, steps: int, codes: int, base: int) -> None:
    """Dequantize `codes` into `values`: subtract base // 2 and multiply by the step size of the value's block."""
    most = np.float32(base // 2)
    for start in _starts(count, block):
        size, step = min(block, count - start), _floats(steps, start // block, 1)[0]
        given, found = _floats(codes, start, size), _floats(values, start, size)
        for i in range(size):
            found[i] = (given[i] - most) * step + ZERO


# --- Sign quantization ---


def to_signs(values: int, count: int, block: int, means: int, codes: int) -> None:
    """Encode each value by its sign: 0 for zero, 1 for positive, 2 for negative.

    Also writes the mean of each block's positive values and of its negative values to `means` [blocks, 2].
    """
    for start in _starts(count, block):
        size, both = min(block, count - start), _floats(means, 2 * (start // block), 2)
        given, found = _floats(values, start, size), _floats(codes, start, size)
        positive = negative = 0
        for i in range(size):
            found[i] = ONE if given[i] > ZERO else TWO if given[i] < ZERO else ZERO
            positive += given[i] > ZERO
            negative += given[i] < ZERO
        above = below = 0.0
        for i in range(size):
            number = np.float64(given[i])
            above += number + abs(number)
            below += number - abs(number)
        both[0], both[1] = above / (2 * max(1, positive)), below / (2 * max(1, negative))


def from_signs(values: int, count: int, block: int, means: int, codes: int) -> None:
    """Decode sign `codes` into `values`: 0 gives zero, 1 the block's positive mean and 2 its negative mean."""
    for start in _starts(count, block):
        size, both = min(block, count - start), _floats(means, 2 * (start // block), 2)
        given, found = _floats(codes, start, size), _floats(values, start, size)
        positive, negative = both[0], both[1]
        for i in range(size):
            found[i] = np.float32(given[i] == ONE) * positive + np.float32(given[i] == TWO) * negative
