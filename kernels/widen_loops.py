"""Numba-compiled conversions that let 16-bit floats and integers be averaged over ranks in a wider format."""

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
    """Compute int32 means over `size` ranks from `parts`, the separately summed upper and lower 16 bits of each value.

    float64 holds the total exactly, and its quotient is precise enough to truncate.
    """
    for i in range(len(integers)):
        integers[i] = np.int32((65536.0 * parts[2 * i] + parts[2 * i + 1]) / size)


@inner
def _join_int64(integers: NDArray, parts: NDArray, size: int) -> None:
    """Compute int64 means over `size` ranks from `parts`, the separately summed upper and lower 32 bits of each value.

    Dividing in float64 is faster than integer division, and is exact for up to a million ranks.
    """
    for i in range(len(integers)):
        above = np.int64(np.floor(parts[2 * i] / size))
        rest = ((parts[2 * i] - above * size) << 32) + parts[2 * i + 1]
        whole = np.int64(np.floor(rest / size))
        mean = (above << 32) + whole
        integers[i] = mean + (mean < 0 and rest != whole * size)


def enter(kind: int, room: int, array: int, count: int) -> None:
    """Widen `count` elements at address `array` into the workspace at address `room`, before averaging over ranks.

    `kind` is the dtype's index in `average.WIDENED_DTYPES`. 16-bit floats become float32. Integers are split into their
    upper and lower bits, which can be summed without overflow.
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
    """Convert the all-reduced, widened values at address `room` into `count` means at address `array`.

    `kind` is the dtype's index in `average.WIDENED_DTYPES`. Floats are already averaged and are only rounded to 16
    bits. For integers, the sums of the upper and lower bits are recombined and divided by `size`, the number of ranks.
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
