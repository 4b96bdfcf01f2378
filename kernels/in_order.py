"""Compiled reduction of several host arrays, in a fixed order, into one or more destination arrays.

The compiled code reads its arguments from a descriptor: an int64 array with a fixed header (counts, operation and
scaling), then the source addresses, then the destination addresses. A floating-point sum can be divided to give a mean.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcdist.kernels.loops import loop
from hpcdist.kernels.machine_code import code_of
from hpcdist.kernels.reduce import BITWISE, DTYPES, HALF_FLOATS, split_divisor

# Field indices in a descriptor row
ASIDE = 0  # address of a scratch buffer of PIECE elements
SOURCES = 1  # number of sources
DESTINATIONS = 2  # number of destinations
COUNT = 3  # elements per array
OP = 4  # index into OPS
FACTOR = 5  # float64 by which each source is multiplied; 1 for no scaling
REST = 6  # float64 by which the result is divided; 1 for no division
LOOP, DATA = 7, 8  # for other dtypes and operators: a NumPy inner loop and its `data` argument
STEPS = 9  # that loop's three strides, all equal to the item size
ARRAYS, LENGTH = 12, 15  # space for its three array addresses and its element count
ADDRESSES = 16  # index of the first source address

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
        one_pass: bool = False,
    ) -> None:
        """Prepare to reduce the arrays at the addresses `sources` into those at `destinations`, each `count` long.

        The operation "avg" is a sum divided by `divisor`, and requires a floating-point dtype.

        `one_pass` allows NumPy's loop for two sources, which is faster but may keep the other one of two NaNs.
        """
        self._scratch = np.empty(PIECE, np.complex128)  # the widest dtype
        op = "sum" if op in ("avg", "") else op
        one_pass = one_pass and len(sources) == 2 and divisor == 1 and dtype not in HALF_FLOATS
        specialized = dtype.name in DTYPES and op not in BITWISE and not one_pass
        place, inner_loop = (OPS.index(op), (0, 0)) if specialized else (0, loop(op, dtype))
        parts = np.array(split_divisor(divisor)).view(np.int64)
        fields = [self._scratch.ctypes.data, len(sources), len(destinations), count, place, *parts]
        fields += [*inner_loop, *[dtype.itemsize] * 3, *[0] * (ADDRESSES - ARRAYS)]
        self._row = np.array([*fields, *sources, *destinations], np.int64)
        self.row = self._row.ctypes.data
        self.code, self._do = code_of("kernels.in_order_loops", dtype.name if specialized else "with_numpy_loop")

    def __call__(self) -> None:
        """Reduce the current contents of the source arrays into the destination arrays."""
        self._do(self.row)
