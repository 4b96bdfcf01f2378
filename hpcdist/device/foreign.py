"""View the arrays that users pass as NumPy or CuPy arrays, without copying them."""

from __future__ import annotations

import sys
import warnings
from pathlib import Path
from typing import Any

import numpy as np

from hpcdist.device.accelerator import accelerator_of
from hpcdist.device.cuda_tensors import is_cuda_tensor
from hpcdist.device.host_arrays import as_numpy, is_on_device
from hpcdist.kernels.device import cupy_with_gpu
from hpcdist.kernels.reduce import DTYPES, OPS

BFLOAT16 = DTYPES["bfloat16"]
DLPACK_CUDA = (2, 13)  # kDLCUDA and kDLCUDAManaged
PACKAGE = str(Path(__file__).parents[1])


def as_array(array: Any) -> Any:
    """Return a NumPy view of a host array, or a CuPy view of a CUDA array with DLPack or the CUDA array interface.

    Anything else is returned unchanged, so that the caller's validation can report it.
    """
    if accelerator_of(array):
        return array
    if not is_on_device(array):
        return as_numpy(array)
    if is_cuda_tensor(array) and array.is_neg():  # DLPack would drop the negation
        return array
    try:
        if not hasattr(array, "__dlpack_device__"):
            return cupy_with_gpu().asarray(array)
        if array.__dlpack_device__()[0] in DLPACK_CUDA:
            return cupy_with_gpu().from_dlpack(array.detach() if hasattr(array, "detach") else array)
    except (BufferError, KeyError, RuntimeError, TypeError, ValueError):
        pass
    return array


def as_operand(array: Any, op: object) -> Any:
    """Return the user's `array` for a reduction with `op`: a CuPy array of uint16 as bfloat16, with a warning.

    The arrays of other libraries, and bitwise and logical operators, have true uint16. So call this before `as_array`.
    """
    device = accelerator_of(array)
    if device is None or device.kind != "cuda" or array.dtype != np.uint16 or str(op) not in OPS:
        return array
    level, frame = 1, sys._getframe()
    while frame.f_back and frame.f_code.co_filename.startswith(PACKAGE):
        level, frame = level + 1, frame.f_back
    advice = "use ml_dtypes.bfloat16, or uint32 for integers"
    warnings.warn(f"reducing a CuPy array of uint16 as bfloat16 is deprecated; {advice}", DeprecationWarning, level)
    return array.view(BFLOAT16)
