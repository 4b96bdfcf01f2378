"""Device (GPU) memory support: the accelerator interface, its CuPy implementation, and buffer validation."""

from hpcdist.device.accelerator import Accelerator, DeviceArray, Event, Stream, accelerator_of
from hpcdist.device.buffers import problem_with
from hpcdist.device.ipc_handles import Share
from hpcdist.kernels.device import cupy_with_gpu

__all__ = ["Accelerator", "DeviceArray", "Event", "Share", "Stream", "accelerator_of", "current_gpu", "problem_with"]


def current_gpu() -> Accelerator:
    """Return this thread's current GPU. Raise RuntimeError if CuPy is missing or finds none."""
    from hpcdist.device import cuda

    return cuda.accelerator(cupy_with_gpu().cuda.runtime.getDevice())
