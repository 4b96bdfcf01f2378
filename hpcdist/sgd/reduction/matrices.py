"""A layer's gradient as a matrix, whose one side has the layer's output units. PowerSGD and 1-bit SGD need that."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.codecs.columns import Columns
from hpcdist.optim.layers import FIRST_AXIS, LayerRange

VECTOR_COLUMN = 512  # the most values of a vector that share two means


class Matrix(NamedTuple):
    """A layer's values, in their order, as a matrix. Each output unit has a row, or else a column."""

    height: int
    width: int
    units_are_rows: bool


def matrix_of(shape: Sequence[int], output_axis: int | None) -> Matrix:
    """Return the matrix of a layer whose output axis is `FIRST_AXIS`, `LAST_AXIS`, or None if that is unknown.

    It is then the last, unless the layer has more than two axes and the first is longer, because kernels are short.
    """
    if output_axis == FIRST_AXIS or (output_axis is None and len(shape) > 2 and shape[0] > shape[-1]):
        return Matrix(math.prod(shape[:1]), math.prod(shape[1:]), units_are_rows=True)
    return Matrix(math.prod(shape[:-1]), math.prod(shape[-1:]), units_are_rows=False)


class ColumnLayout:
    """The columns of `onebit` in a range of a flat buffer without padding: one for the weights of each output unit.

    One bit delivers only its column's mean. If units shared a column, error feedback would delay the one with the
    largest gradient, and momentum is unstable under delay.

    Attributes:
        order: The indices in the range that make the values of each column adjacent, or None if they are.
        codec: The quantizer for the values in that order.
    """

    def __init__(self, layers: Sequence[LayerRange], output_axis: int | None, start: int, stop: int) -> None:
        self.order: NDArray | None = None
        lengths: list[NDArray] = [np.zeros(0, np.int64)]
        for layer in layers:
            first = max(start, layer.start) - layer.start
            last = min(stop, layer.stop) - layer.start
            if first >= last:
                continue
            height, width, units_are_rows = matrix_of(layer.shape, output_axis)
            if layer.plain or units_are_rows:
                length = VECTOR_COLUMN if layer.plain else width
                lengths.append(np.diff(np.clip(np.arange(0, last + length, length), first, last)))
                continue
            transposed = np.arange(layer.size).reshape(height, width).T
            is_in_range = (first <= transposed) & (transposed < last)
            lengths.append(is_in_range.sum(axis=1))
            if self.order is None:
                self.order = np.arange(stop - start, dtype=np.min_scalar_type(start - stop))
            offset = layer.start - start
            self.order[offset + first : offset + last] = offset + transposed[is_in_range]
        joined = np.concatenate(lengths)
        self.codec = Columns(joined[joined > 0])
