"""Addresses of element-wise reduction loops, for calls from compiled code.

All loops have the signature of a NumPy ufunc inner loop: `loop(char *arrays[3], intp *count, intp steps[3], void
*data)`. NumPy's own loops are used where they are fast, which guarantees bitwise-identical results. The loops for
float16 and bfloat16 are in `half_loops`.
"""

from __future__ import annotations

import ctypes
from functools import cache

import numpy as np

from hpcdist.kernels.machine_code import code_of
from hpcdist.kernels.reduce import HALF_FLOATS, binary

SUM, PROD, MAX, MIN = range(4)  # operation codes, passed as `data` to the loops in `half_loops`


class _Ufunc(ctypes.Structure):
    """The leading fields of `PyUFuncObject`, as declared in numpy/ufuncobject.h."""

    _fields_ = (
        ("object", ctypes.c_byte * object.__basicsize__),
        ("nin", ctypes.c_int),
        ("nout", ctypes.c_int),
        ("nargs", ctypes.c_int),
        ("identity", ctypes.c_int),
        ("functions", ctypes.POINTER(ctypes.c_void_p)),
        ("data", ctypes.POINTER(ctypes.c_void_p)),
        ("ntypes", ctypes.c_int),
        ("reserved", ctypes.c_int),
        ("name", ctypes.c_char_p),
    )


@cache
def loop(op: str, dtype: np.dtype) -> tuple[int, int]:
    """Return the function address and `data` argument of the loop that applies `op` to two arrays of `dtype`.

    The loop's output array may be one of its inputs.

    Raises:
        ImportError: If the installed NumPy has an unexpected ufunc memory layout.
    """
    if dtype in HALF_FLOATS:
        operation = {"sum": SUM, "avg": SUM, "prod": PROD, "max": MAX, "min": MIN}[op]
        return code_of("kernels.half_loops", dtype.name).address, operation
    return _numpy_loop(binary(op), dtype)


def _numpy_loop(ufunc: np.ufunc, dtype: np.dtype) -> tuple[int, int]:
    struct = _Ufunc.from_address(id(ufunc))
    known = (ufunc.nin, ufunc.nout, ufunc.nargs, ufunc.ntypes)
    if (struct.nin, struct.nout, struct.nargs, struct.ntypes) != known or struct.name != ufunc.__name__.encode():
        raise ImportError(f"the ufuncs of NumPy {np.__version__} are not laid out as in numpy/ufuncobject.h of NumPy 2")
    index = ufunc.types.index(f"{dtype.char}{dtype.char}->{dtype.char}")
    return struct.functions[index] or 0, struct.data[index] or 0
