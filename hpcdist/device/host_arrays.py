"""View other libraries' host arrays as NumPy arrays, without copying them.

A contiguous host array of another library adds a few microseconds to a call, for its NumPy view.
"""

from __future__ import annotations

import sys
from typing import Any

import numpy as np

from hpcdist.kernels.reduce import DTYPES

DLPACK_HOST = (1, 3)  # kDLCPU and kDLCUDAHost (pinned memory)


def is_on_device(array: Any) -> bool:
    """Return whether `array` declares, through DLPack or the CUDA array interface, that it is not in host memory."""
    if isinstance(array, np.ndarray):
        return False
    if hasattr(array, "__dlpack_device__"):
        try:
            return array.__dlpack_device__()[0] not in DLPACK_HOST
        except (BufferError, RuntimeError, TypeError, ValueError):  # it has no memory, like PyTorch's meta tensors
            return False
    return hasattr(array, "__cuda_array_interface__")


def as_numpy(array: Any) -> Any:
    """Return a NumPy view of a CPU torch tensor, or of any host object that supports the buffer protocol or DLPack.

    Anything else is returned unchanged, so that the caller's validation can report it. This includes subclasses of
    `numpy.ndarray` such as masked arrays, whose meaning a plain view would lose.
    """
    if array is None or isinstance(array, np.ndarray):
        return np.asarray(array) if isinstance(array, np.memmap) else array
    try:
        torch = sys.modules.get("torch")
        if torch and isinstance(array, torch.Tensor):
            tensor = array.detach()
            if tensor.dtype is torch.bfloat16:  # NumPy has no such dtype of its own
                return tensor.view(torch.int16).numpy().view(DTYPES["bfloat16"])
            return tensor.numpy()
        if is_on_device(array):
            return array
        return np.from_dlpack(array) if hasattr(array, "__dlpack__") else np.asarray(memoryview(array))
    except (BufferError, RuntimeError, TypeError, ValueError):
        return array
