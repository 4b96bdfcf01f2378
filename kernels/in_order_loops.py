"""Numba-compiled loops that reduce several host arrays element-wise, in a fixed order, for `in_order.Reduction`.

Each block of elements is reduced in a scratch buffer before it is written, so a destination may also be a source.
16-bit floats accumulate in float32 and are rounded once, at the end.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from numba import carray, types
from numba.extending import overload
from numpy.typing import NDArray

from hpcdist.kernels.copy_loops import copy
from hpcdist.kernels.half_loops import narrow, widen
from hpcdist.kernels.in_order import (
    ADDRESSES,
    ARRAYS,
    ASIDE,
    COUNT,
    DATA,
    DESTINATIONS,
    FACTOR,
    LENGTH,
    LOOP,
    MAX,
    MIN,
    OP,
    PIECE,
    PROD,
    SOURCES,
    STEPS,
)
from hpcdist.kernels.native import call, elements_at, inner, words_at


def _wide(element: Any) -> Any:
    """Convert a stored element to its accumulator type (float32 for 16-bit floats)."""


def _stored(number: Any, like: Any) -> Any:
    """Convert an accumulator value to the storage type of `like`."""


def _like(number: Any, factor: Any) -> Any:
    """Cast `factor` to the type of `number`. Integers are never scaled, so their factor is 1."""


@overload(_wide)
def _wide_of(element: Any) -> Callable:
    def half(element: Any) -> Any:
        return widen(element)

    def other(element: Any) -> Any:
        return element

    return half if element in _HALVES else other


@overload(_stored)
def _stored_as(number: Any, like: Any) -> Callable:
    def half(number: Any, like: Any) -> Any:
        return narrow(number, like)

    def other(number: Any, like: Any) -> Any:
        return number

    return half if like in _HALVES else other


@overload(_like)
def _as_the_number(number: Any, factor: Any) -> Callable:
    def float32(number: Any, factor: Any) -> Any:
        return np.float32(factor)

    def float64(number: Any, factor: Any) -> Any:
        return factor

    def integer(number: Any, factor: Any) -> Any:
        return 1

    return {types.float32: float32, types.float64: float64}.get(number, integer)


_HALVES = (types.uint16, types.int16)  # float16, bfloat16: see `half_loops`


@inner(inline="always")  # lets the compiler see when `total` aliases `left`
def _combine(op: int, total: NDArray, left: NDArray, right: NDArray) -> None:
    """Write `left` op `right` into `total` element-wise, as NumPy does. If both are NaN, keep the left one."""
    if op == MAX:
        for i in range(len(total)):
            one, other = _wide(left[i]), _wide(right[i])
            total[i] = one if one >= other or one != one else other
    elif op == MIN:
        for i in range(len(total)):
            one, other = _wide(left[i]), _wide(right[i])
            total[i] = one if one <= other or one != one else other
    elif op == PROD:
        for i in range(len(total)):
            one, other = _wide(left[i]), _wide(right[i])
            total[i] = one * other if one == one else one
    else:
        for i in range(len(total)):
            one, other = _wide(left[i]), _wide(right[i])
            total[i] = one + other if one == one else one


@inner
def _add_scaled(total: NDArray, left: NDArray, left_factor: float, right: NDArray, factor: float) -> None:
    """Write `left_factor * left + factor * right` into `total`. If both are NaN, keep the left one."""
    for i in range(len(total)):
        one, other = _wide(left[i]), _wide(right[i])
        one, other = one * _like(one, left_factor), other * _like(other, factor)
        total[i] = one + other if one == one else one


@inner
def _in_order(address: int, like: Any, itemsize: int) -> None:
    """Reduce the arrays listed in the `in_order` descriptor at `address`. Their element type is that of `like`.

    To save passes over the data, the first two sources are read together and destinations are written in pairs.
    """
    fields = carray(words_at(address), ADDRESSES)
    op, sources, destinations, count = fields[OP], fields[SOURCES], fields[DESTINATIONS], fields[COUNT]
    factor, rest = carray(elements_at(address + 8 * FACTOR, 1.0), 2)
    places = carray(words_at(address + 8 * ADDRESSES), sources + destinations)
    for first in range(0, count, PIECE):
        length, skip = min(PIECE, count - first), first * itemsize
        total = carray(elements_at(fields[ASIDE], _wide(like)), length)
        one = carray(elements_at(places[0] + skip, like), length)
        if sources == 1:
            for i in range(length):
                total[i] = _wide(one[i]) * _like(total[i], factor)
        elif factor != 1:
            _add_scaled(total, one, factor, carray(elements_at(places[1] + skip, like), length), factor)
            for source in range(2, sources):
                _add_scaled(total, total, 1.0, carray(elements_at(places[source] + skip, like), length), factor)
        else:
            _combine(op, total, one, carray(elements_at(places[1] + skip, like), length))
            for source in range(2, sources):
                _combine(op, total, total, carray(elements_at(places[source] + skip, like), length))
        if rest != 1:
            for i in range(length):
                total[i] = total[i] / _like(total[i], rest)
        for destination in range(sources, sources + destinations - 1, 2):
            out = carray(elements_at(places[destination] + skip, like), length)
            other = carray(elements_at(places[destination + 1] + skip, like), length)
            for i in range(length):
                out[i] = other[i] = _stored(total[i], like)
        if destinations % 2:
            out = carray(elements_at(places[sources + destinations - 1] + skip, like), length)
            for i in range(length):
                out[i] = _stored(total[i], like)


def with_numpy_loop(row: int) -> int:
    """Reduce two or more arrays with the NumPy inner loop that the descriptor at `row` names, and return 0."""
    fields = words_at(row)
    sources, total, itemsize = fields[SOURCES], fields[ASIDE], fields[STEPS]
    if sources == 2 and fields[DESTINATIONS] == 1:  # no intermediate result, so no scratch buffer
        for array in range(3):
            fields[ARRAYS + array] = fields[ADDRESSES + array]
        fields[LENGTH] = fields[COUNT]
        call(fields[LOOP], (row + 8 * ARRAYS, row + 8 * LENGTH, row + 8 * STEPS, fields[DATA]))
        return 0
    for first in range(0, fields[COUNT], PIECE):
        skip = first * itemsize
        fields[LENGTH], fields[ARRAYS + 2] = min(PIECE, fields[COUNT] - first), total
        for source in range(1, sources):
            fields[ARRAYS] = fields[ADDRESSES] + skip if source == 1 else total
            fields[ARRAYS + 1] = fields[ADDRESSES + source] + skip
            call(fields[LOOP], (row + 8 * ARRAYS, row + 8 * LENGTH, row + 8 * STEPS, fields[DATA]))
        for destination in range(sources, sources + fields[DESTINATIONS]):
            copy(fields[ADDRESSES + destination] + skip, total, fields[LENGTH] * itemsize)
    return 0


def float64(row: int) -> int:
    """Reduce float64 arrays element-wise and return 0. `row` points to their addresses and sizes (see `in_order`)."""
    _in_order(row, np.float64(0), 8)
    return 0


def float32(row: int) -> int:
    """Reduce float32 arrays element-wise and return 0. `row` points to their addresses and sizes (see `in_order`)."""
    _in_order(row, np.float32(0), 4)
    return 0


def float16(row: int) -> int:
    """Reduce float16 arrays element-wise and return 0. `row` points to their addresses and sizes (see `in_order`)."""
    _in_order(row, np.uint16(0), 2)
    return 0


def bfloat16(row: int) -> int:
    """Reduce bfloat16 arrays element-wise and return 0. `row` points to their addresses and sizes (see `in_order`)."""
    _in_order(row, np.int16(0), 2)
    return 0


def int64(row: int) -> int:
    """Reduce int64 arrays element-wise and return 0. `row` points to their addresses and sizes (see `in_order`)."""
    _in_order(row, np.int64(0), 8)
    return 0


def int32(row: int) -> int:
    """Reduce int32 arrays element-wise and return 0. `row` points to their addresses and sizes (see `in_order`)."""
    _in_order(row, np.int32(0), 4)
    return 0
