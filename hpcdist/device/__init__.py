"""Device (GPU) memory support: the accelerator interface, its CuPy implementation, and buffer validation."""

import sys
from typing import Any

from hpcdist.device.accelerator import Accelerator, DeviceArray, Event, Share, Stream, accelerator_of, register
from hpcdist.device.buffers import problem_with

__all__ = [
    "Accelerator",
    "DeviceArray",
    "Event",
    "Share",
    "Stream",
    "accelerator_of",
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


register(_gpu_of)
