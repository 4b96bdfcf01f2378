"""A CPU stand-in for a GPU device, so that the same code can allocate and transfer arrays on either."""

from __future__ import annotations

import numpy as np
from numpy.typing import DTypeLike, NDArray

CPU = "cpu"


class Host:
    """The CPU as a device. Its arrays are NumPy arrays, so `put` and `get` do not copy."""

    kind, name = CPU, "the processor"

    def empty(self, count: int, dtype: DTypeLike) -> NDArray:
        """Allocate an uninitialized 1-D NumPy array."""
        return np.empty(count, dtype)

    def put(self, values: NDArray) -> NDArray:
        """Return `values` unchanged, because it is already in host memory."""
        return values

    def get(self, array: NDArray) -> NDArray:
        """Return `array` unchanged, because it is already in host memory."""
        return array
