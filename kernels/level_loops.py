"""Compiled by Numba: the loops of `codecs.words`, `codecs.levels` and `codecs.signs`, with the bits of NumPy's there.

Each inner loop does the same to neighbouring numbers, without a branch, so that it becomes vector instructions. All
arguments are addresses or counts; codes are small whole numbers, held as float32.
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
    """The bits of a float32."""
    return types.uint32(types.float32), lambda _context, builder, _, values: builder.bitcast(values[0], ir.IntType(32))


@intrinsic
def _number_of(_context: Any, bits: Any) -> Any:
    """The float32 with these bits."""
    return types.float32(types.uint32), lambda _context, builder, _, values: builder.bitcast(values[0], ir.FloatType())


@inner
def _floats(address: int, start: int, count: int) -> NDArray:
    """`count` elements of the float32 array at an address, from element `start` on."""
    return carray(elements_at(address + 4 * start, ZERO), count)


@inner
def _starts(count: int, length: int) -> range:
    """Where pieces of a length begin; a step that might be 0 would need Python, to raise an error."""
    return range(0, count, max(1, length))


# --- digits of words ---


def pack(codes: int, words: int, count: int, digits: int, base: int, tile: int) -> None:
    """Make uint64 [count] of codes [digits, count], `tile` words at a time."""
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
    """(word // by, word % by), where `inverse` is 1 / by: floating point divides sooner than integers do."""
    higher = np.int64(np.float64(word) * inverse)  # or one more, or one less
    rest = np.int64(word - np.uint64(higher) * by)
    off = np.int64(rest >= np.int64(by)) - np.int64(rest < 0)
    return np.float64(higher + off), np.float64(rest - off * np.int64(by))


def unpack(codes: int, words: int, count: int, digits: int, base: int, tile: int, scratch: int) -> None:
    """Undo `pack`. Half of a word's digits are exact in a float64; `scratch` has room for [2, tile] of those."""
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


# --- numbers in steps ---


def largest(values: int, count: int, block: int, found: int) -> None:
    """Write the number of the largest magnitude in each block; NaN is the largest, and -x comes before x."""
    for start in _starts(count, block):
        given, most = _floats(values, start, min(block, count - start)), np.uint32(0)
        for i in range(len(given)):
            bits = _bits_of(given[i])
            most = max(most, np.uint32(bits << 1 | bits >> 31))
        _floats(found, start // block, 1)[0] = _number_of(np.uint32(most >> 1 | most << 31))


def to_levels(values: int, count: int, block: int, steps: int, codes: int, base: int, drawn: int) -> None:
    """Write each number's multiple of its block's step, plus base // 2.

    It is rounded to the nearest if `drawn` is 0, else up or down as the uint16 [count] there say.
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
            code = code if code > ZERO else ZERO  # also for NaN
            found[i] = code if code < top else top


def from_levels(values: int, count: int, block: int, steps: int, codes: int, base: int) -> None:
    """Write the numbers that the codes of `to_levels` stand for."""
    most = np.float32(base // 2)
    for start in _starts(count, block):
        size, step = min(block, count - start), _floats(steps, start // block, 1)[0]
        given, found = _floats(codes, start, size), _floats(values, start, size)
        for i in range(size):
            found[i] = (given[i] - most) * step + ZERO


# --- signs ---


def to_signs(values: int, count: int, block: int, means: int, codes: int) -> None:
    """Write 0, 1 or 2 for each zero, positive or negative number, and the means of both signs, [blocks, 2]."""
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
    """Write the numbers that the codes of `to_signs` stand for."""
    for start in _starts(count, block):
        size, both = min(block, count - start), _floats(means, 2 * (start // block), 2)
        given, found = _floats(codes, start, size), _floats(values, start, size)
        positive, negative = both[0], both[1]
        for i in range(size):
            found[i] = np.float32(given[i] == ONE) * positive + np.float32(given[i] == TWO) * negative
