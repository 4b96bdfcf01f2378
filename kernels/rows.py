"""Row scatter and weighted row sums on host matrices, used for mixture-of-experts dispatch and combine."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.float_mode import in_default_mode
from hpcdist.kernels.host_loops import loops_for

PIECE = 1 << 18  # bytes of rows summed at a time, few enough to stay in cache
LARGE = 1 << 22  # minimum total bytes for non-temporal stores; this much would be evicted before it is read
LONG = 1 << 10  # minimum bytes per row for non-temporal stores, so that most of a row fills whole cache lines


class Sums(NamedTuple):
    """A sparse description of weighted sums of matrix rows, with one sum per output row.

    Attributes:
        where: Row indices of the terms of the first sum, followed by those of the second sum, and so on.
        terms: Number of terms in each sum, which may be 0.
        weight: Weight of each term, in the same order as `where`.
    """

    where: NDArray[np.int64]
    terms: NDArray[np.int64]
    weight: NDArray


RowSumPart = tuple[NDArray, Sums]  # a contiguous matrix [rows, width] and the sums to take over its rows


def spread_rows(source: NDArray, *parts: RowSumPart) -> None:
    """Scatter the rows of `source` into one or more matrices, as in mixture-of-experts dispatch.

    Each of `parts` is a (matrix, `Sums`) pair. The `Sums` hold a list of row indices for each row of `source`, and that
    row is copied to those rows of the matrix.

    This is the unweighted transpose of `sum_rows`. The compiled loop reads each source row once and uses non-temporal
    stores for large outputs, so the destination memory is not read first.
    """
    if loops := _loops_for(source, parts):
        nbytes = source.shape[1] * source.itemsize
        large = nbytes >= LONG and nbytes * sum(len(sums.where) for _, sums in parts) >= LARGE
        loops.spread_rows(source, nbytes, tuple((matrix, *_indices(sums)) for matrix, sums in parts), large)
        return
    for matrix, sums in parts:
        matrix[sums.where] = source.repeat(sums.terms, axis=0)


@in_default_mode
def sum_rows(out: NDArray, *parts: RowSumPart) -> None:
    """Fill each row of `out` with a weighted sum of matrix rows, as in mixture-of-experts combine.

    Each of `parts` is a (matrix, `Sums`) pair. Row i of `out` is the total of the i-th sums of all pairs.

    Each sum starts from 0 and adds its terms in order. 16-bit floats accumulate in float32. The sums of all pairs but
    the first are rounded to the dtype of `out`, as if they had been sent. The result therefore does not depend on which
    rank computes them. The compiled loop and the NumPy fallback give bitwise-identical results.
    """
    if out.dtype in (np.float32, np.float64) and (loops := _loops_for(out, parts)):
        typed = tuple((matrix, *_indices(sums), np.ascontiguousarray(sums.weight, out.dtype)) for matrix, sums in parts)
        loops.sum_rows(out, np.empty(out.shape[1], out.dtype), typed)
    else:
        summed(out, *parts)


def summed(out: NDArray, first: RowSumPart, *others: RowSumPart) -> None:
    """Fill each row of `out` with a weighted sum of matrix rows. This is the NumPy implementation of `sum_rows`.

    `first` and `others` are (matrix, `Sums`) pairs, whose results are added.
    """
    wide = np.dtype(np.float32) if out.itemsize == 2 else out.dtype
    length = max(1, PIECE // (wide.itemsize * out.shape[1]))
    for start in range(0, len(out), length):
        piece = slice(start, start + length)
        total = _partial(first, piece, wide)
        for part in others:
            total += _partial(part, piece, wide).astype(out.dtype, copy=False)
        out[piece] = total


def _partial(part: RowSumPart, piece: slice, wide: np.dtype) -> NDArray:
    """Return the weighted row sums of one (matrix, `Sums`) pair for the output rows `piece`, in dtype `wide`."""
    matrix, (where, terms, weight) = part
    first, its = (np.cumsum(terms) - terms)[piece], terms[piece]
    total = np.zeros((len(its), matrix.shape[1]), wide)
    for number in range(its.max()):
        rows = np.flatnonzero(its > number)
        summand = first[rows] + number
        total[rows] += matrix[where[summand]] * weight[summand, None].astype(wide)
    return total


def _indices(sums: Sums) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    return np.ascontiguousarray(sums.where, np.int64), np.ascontiguousarray(sums.terms, np.int64)


def _loops_for(rows: NDArray, parts: Sequence[RowSumPart]) -> Any:
    """Return the C loops if they are available and every matrix has the dtype and width of `rows`, or else None."""
    matrices = [matrix for matrix, _ in parts]
    is_uniform = all(matrix.dtype == rows.dtype and matrix.shape[1:] == rows.shape[1:] for matrix in matrices)
    return loops_for(rows, *matrices) if is_uniform and rows.shape[1] else None
