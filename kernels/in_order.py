"""Compiled reduction of several host arrays, in a fixed order, into one or more destination arrays.

The compiled code reads its arguments from a descriptor: an int64 array with a fixed header (counts, operation and
scaling), then the source addresses, then the destination addresses. A floating-point sum can be divided to give a mean.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcdist.kernels.machine_code import code_of
from hpcdist.kernels.reduce import split_divisor

# Field indices in a descriptor row
ASIDE = 0  # address of a scratch buffer of PIECE elements
SOURCES = 1  # number of sources
DESTINATIONS = 2  # number of destinations
COUNT = 3  # elements per array
OP = 4  # index into OPS
FACTOR = 5  # float64 by which each source is multiplied; 1 for no scaling
REST = 6  # float64 by which the result is divided; 1 for no division
ADDRESSES = 7  # index of the first source address

OPS = ("sum", "max", "min", "prod")
MAX, MIN, PROD = 1, 2, 3
PIECE = 512  # elements reduced at a time, so that the sources and the result stay in the L1 cache


class Reduction:
    """A reusable element-wise reduction of host arrays at fixed addresses. Calling it runs compiled code.

    Attributes:
        row: Address of the descriptor, an int64 array that holds the operation, sizes and array addresses.
        code: Address of the compiled function for this dtype. It takes `row` as its only argument.
    """

    def __init__(
        self,
        dtype: np.dtype,
        sources: Sequence[int],
        destinations: Sequence[int],
        count: int,
        op: str,
        divisor: float = 1,
    ) -> None:
        """Prepare to reduce the arrays at the addresses `sources` into those at `destinations`, each `count` long.

        The operation "avg" is a sum divided by `divisor`, and requires a floating-point dtype.
        """
        self._scratch = np.empty(PIECE)
        place = OPS.index("sum" if op in ("avg", "") else op)
        parts = np.array(split_divisor(divisor)).view(np.int64)
        fields = [self._scratch.ctypes.data, len(sources), len(destinations), count, place, *parts]
        self._row = np.array([*fields, *sources, *destinations], np.int64)
        self.row = self._row.ctypes.data
        self.code, self._do = code_of("kernels.in_order_loops", dtype.name)

    def __call__(self) -> None:
        """Reduce the current contents of the source arrays into the destination arrays."""
        self._do(self.row)
