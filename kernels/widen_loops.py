"""Numba-compiled conversions to and from the wider accumulator in which an average is summed (see `average`)."""

from __future__ import annotations

import numpy as np
from numba import carray
from numpy.typing import NDArray

from hpcdist.kernels.half_loops import narrow, widen
from hpcdist.kernels.native import elements_at, inner, words_at

FLOAT16, BFLOAT16, INT32, _INT64 = range(4)  # indices into `average.WIDENED_DTYPES`


@inner
def _widen(wide: NDArray, halves: NDArray) -> None:
    for i in range(len(halves)):
        wide[i] = widen(halves[i])


@inner
def _narrow(halves: NDArray, wide: NDArray) -> None:
    for i in range(len(halves)):
        halves[i] = narrow(wide[i], halves[i])


@inner
def _split(parts: NDArray, integers: NDArray, half: int) -> None:
    lower = (1 << half) - 1
    for i in range(len(integers)):
        parts[2 * i], parts[2 * i + 1] = integers[i] >> half, integers[i] & lower


@inner
def _join_int32(integers: NDArray, parts: NDArray, size: float) -> None:
    """Compute int32 means in float64, which holds the sum exactly and the quotient precisely enough to truncate."""
    for i in range(len(integers)):
        integers[i] = np.int32((65536.0 * parts[2 * i] + parts[2 * i + 1]) / size)


@inner
def _join_int64(integers: NDArray, parts: NDArray, size: int) -> None:
    """Compute int64 means by dividing each half in float64: exact up to a million ranks, and faster than integers."""
    for i in range(len(integers)):
        above = np.int64(np.floor(parts[2 * i] / size))
        rest = ((parts[2 * i] - above * size) << 32) + parts[2 * i + 1]
        whole = np.int64(np.floor(rest / size))
        mean = (above << 32) + whole
        integers[i] = mean + (mean < 0 and rest != whole * size)


def enter(kind: int, room: int, array: int, count: int) -> None:
    """Convert `count` elements at address `array` into the accumulator at address `room`.

    `kind` is the dtype's index in `average.WIDENED_DTYPES`. 16-bit floats become float32; integers are split in two.
    """
    if kind == FLOAT16:
        _widen(carray(elements_at(room, np.float32(0)), count), carray(elements_at(array, np.uint16(0)), count))
    elif kind == BFLOAT16:
        _widen(carray(elements_at(room, np.float32(0)), count), carray(elements_at(array, np.int16(0)), count))
    elif kind == INT32:
        like = np.int32(0)
        _split(carray(elements_at(room, like), 2 * count), carray(elements_at(array, like), count), 16)
    else:
        _split(carray(words_at(room), 2 * count), carray(words_at(array), count), 32)


def leave(kind: int, room: int, array: int, count: int, size: int) -> None:
    """Convert the reduced accumulator at address `room` back into `count` means at address `array`.

    Floats are already averaged and are only rounded to 16 bits. Integer halves are joined and divided by `size`.
    """
    if kind == FLOAT16:
        _narrow(carray(elements_at(array, np.uint16(0)), count), carray(elements_at(room, np.float32(0)), count))
    elif kind == BFLOAT16:
        _narrow(carray(elements_at(array, np.int16(0)), count), carray(elements_at(room, np.float32(0)), count))
    elif kind == INT32:
        like = np.int32(0)
        _join_int32(carray(elements_at(array, like), count), carray(elements_at(room, like), 2 * count), size)
    else:
        _join_int64(carray(words_at(array), count), carray(words_at(room), 2 * count), size)
