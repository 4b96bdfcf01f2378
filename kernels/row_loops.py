"""Numba-compiled loops that scatter and sum matrix rows, for mixture-of-experts dispatch and combine.

A part is a matrix with the index arrays that select its rows (`rows.Sums`). The parts are passed as an int64 [parts, 4]
table of addresses. The loops advance the table's WHERE and WEIGHT pointers in place from one row to the next.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numba import carray
from numpy.typing import NDArray

from hpcdist.kernels.copy_loops import copy, stream
from hpcdist.kernels.native import elements_at, fence, inner, words_at

MATRIX, WHERE, TERMS, WEIGHT = range(4)


@inner
def _next(part: NDArray, row: int) -> NDArray:
    """Return the indices of the matrix rows that are summed into, or copied from, row `row`.

    `part` holds the addresses of one matrix and its index arrays. This advances its index pointer, so rows must be
    visited in order.
    """
    where = carray(words_at(part[WHERE]), words_at(part[TERMS])[row])
    part[WHERE] += 8 * len(where)
    return where


def spread(source: int, count: int, nbytes: int, table: int, parts: int, past_the_caches: int) -> None:
    """Copy each of `count` rows of `nbytes` bytes at address `source` to all of its destination rows.

    `table` holds the addresses of `parts` destination matrices and their row indices. A nonzero `past_the_caches`
    selects non-temporal stores.
    """
    for row in range(count):
        for number in range(parts):
            part = carray(words_at(table + 32 * number), 4)
            for place in _next(part, row):
                if past_the_caches:
                    stream(part[MATRIX] + place * nbytes, source + row * nbytes, nbytes)
                else:
                    copy(part[MATRIX] + place * nbytes, source + row * nbytes, nbytes)
    fence()


@inner
def _add(total: NDArray, part: NDArray, where: NDArray, fresh: bool, zero: Any) -> None:
    """Add the rows `where` of a matrix, each times its weight, to `total`. If `fresh`, overwrite `total` instead.

    `part` holds the addresses of the matrix and of the weights.
    """
    for place in where:
        one = carray(elements_at(part[MATRIX] + place * total.nbytes, zero), len(total))
        weight = elements_at(part[WEIGHT], zero)[0]
        part[WEIGHT] += total.itemsize
        if fresh:
            for i in range(len(total)):
                total[i] = zero + one[i] * weight  # turns -0 into +0, like a sum that starts from 0
        else:
            for i in range(len(total)):
                total[i] += one[i] * weight
        fresh = False


@inner
def _sum_rows(out: int, count: int, width: int, table: int, parts: int, scratch: int, zero: Any) -> None:
    partial = carray(elements_at(scratch, zero), width)
    for row in range(count):
        total, fresh = carray(elements_at(out + row * partial.nbytes, zero), width), True
        for number in range(parts):
            part = carray(words_at(table + 32 * number), 4)
            where = _next(part, row)
            if fresh or len(where) < 2:  # a separate partial sum would give the same bits
                _add(total, part, where, fresh, zero)
            else:
                _add(partial, part, where, True, zero)
                for i in range(width):
                    total[i] += partial[i]
            fresh = fresh and not len(where)
        for i in range(width if fresh else 0):
            total[i] = 0


def float32(out: int, count: int, width: int, table: int, parts: int, scratch: int) -> None:
    """Write `count` weighted sums of float32 matrix rows, each `width` long, to the address `out`.

    `table` holds the addresses of `parts` matrices and their row indices and weights. `scratch` must hold one row.
    """
    _sum_rows(out, count, width, table, parts, scratch, np.float32(0))


def float64(out: int, count: int, width: int, table: int, parts: int, scratch: int) -> None:
    """Write `count` weighted sums of float64 matrix rows, each `width` long, to the address `out`.

    `table` holds the addresses of `parts` matrices and their row indices and weights. `scratch` must hold one row.
    """
    _sum_rows(out, count, width, table, parts, scratch, np.float64(0))
