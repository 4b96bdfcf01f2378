"""Rows of a matrix that are copies, or weighted sums, of rows of others."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.jit import compiled_function

PIECE = 1 << 18  # bytes of rows that are summed at a time, which stay in cache
LARGE = 1 << 22  # bytes of copies that a core's caches would not keep until they are read
LONG = 1 << 10  # bytes of a row, most of which fills whole cache lines


class Sums(NamedTuple):
    """Which rows are summed.

    Attributes:
        where: The summands of the first sum, then those of the next, and so on.
        terms: How many each sum has; there may be none.
        weight: Of each summand.
    """

    where: NDArray[np.int64]
    terms: NDArray[np.int64]
    weight: NDArray


Part = tuple[NDArray, Sums]  # a matrix [any, width] without gaps, and sums of its rows


def spread_rows(source: NDArray, *parts: Part) -> None:
    """Copy each row of `source` to the rows that its sums name: the transpose of `sum_rows` without weights.

    Compiled code reads each row once, and writes many copies past the caches, so that their memory is not read first.
    """
    if loop := _loop("spread"):
        nbytes, table = source.shape[1] * source.itemsize, _table(parts)
        large = nbytes >= LONG and nbytes * sum(len(sums.where) for _, sums in parts) >= LARGE
        loop(source.ctypes.data, len(source), nbytes, table.ctypes.data, len(parts), large)
        return
    for matrix, sums in parts:
        matrix[sums.where] = source.repeat(sums.terms, axis=0)


def sum_rows(out: NDArray, *parts: Part) -> None:
    """Fill each row of `out` with the sum of the parts' sums, each of which is taken from 0 on, in its order.

    Half types are summed in float32. The sums of all parts but the first are rounded as if they had been sent, so the
    bits are the same whoever takes them. Compiled code has a faster loop, with the same bits.
    """
    if loop := _loop(out.dtype.name):
        typed = [(matrix, sums._replace(weight=sums.weight.astype(out.dtype, copy=False))) for matrix, sums in parts]
        table, scratch = _table(typed), np.empty(out.shape[1], out.dtype)
        loop(out.ctypes.data, *out.shape, table.ctypes.data, len(parts), scratch.ctypes.data)
    else:
        summed(out, *parts)


def summed(out: NDArray, first: Part, *others: Part) -> None:
    """What `sum_rows` does, by NumPy."""
    wide = np.dtype(np.float32) if out.itemsize == 2 else out.dtype
    length = max(1, PIECE // (wide.itemsize * out.shape[1]))
    for start in range(0, len(out), length):
        piece = slice(start, start + length)
        total = _partial(first, piece, wide)
        for part in others:
            total += _partial(part, piece, wide).astype(out.dtype, copy=False)
        out[piece] = total


def _partial(part: Part, piece: slice, wide: np.dtype) -> NDArray:
    """Some sums of one part."""
    matrix, (where, terms, weight) = part
    first, its = (np.cumsum(terms) - terms)[piece], terms[piece]
    total = np.zeros((len(its), matrix.shape[1]), wide)
    for number in range(its.max()):
        rows = np.flatnonzero(its > number)
        summand = first[rows] + number
        total[rows] += matrix[where[summand]] * weight[summand, None].astype(wide)
    return total


def _table(parts: Sequence[Part]) -> NDArray[np.int64]:
    """The addresses of their arrays, [parts, 4]."""
    return np.array([[array.ctypes.data for array in (matrix, *sums)] for matrix, sums in parts], np.int64)


@cache
def _loop(name: str) -> Callable[..., int] | None:
    """Compiled code for copies, or for sums of a dtype; None without."""
    return compiled_function("kernels.row_loops", name) if name in ("spread", "float32", "float64") else None
