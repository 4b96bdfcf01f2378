"""Device (GPU) memory support: the accelerator interface, its CuPy implementation, and buffer validation."""

import sys
from typing import Any

from hpcdist.device.accelerator import Accelerator, DeviceArray, Event, Share, Stream, accelerator_of, register
from hpcdist.device.buffers import problem_with
from hpcdist.kernels.device import cupy_with_gpu

__all__ = [
    "Accelerator",
    "DeviceArray",
    "Event",
    "Share",
    "Stream",
    "accelerator_of",
    "current_gpu",
    "problem_with",
    "register",
]


def _gpu_of(array: Any) -> Accelerator | None:
    """Return the GPU that holds `array`, or None if it is not a CuPy array. Never imports CuPy."""
    cupy = sys.modules.get("cupy")
    if cupy is None or not isinstance(array, cupy.ndarray):
        return None
    from hpcdist.device import cuda

    return cuda.accelerator(array.device.id)


def current_gpu() -> Accelerator:
    """Return this thread's current GPU. Raise RuntimeError if CuPy is missing or finds none."""
    from hpcdist.device import cuda

    return cuda.accelerator(cupy_with_gpu().cuda.runtime.getDevice())


register(_gpu_of)
