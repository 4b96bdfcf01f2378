"""Copy arrays between host and device memory, for code that accepts both kinds."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.device.accelerator import accelerator_of, trim


def on_host(array: Any) -> NDArray:
    """Return `array` as a NumPy array. A device array is copied, after the work on the current stream."""
    device = accelerator_of(array)
    if device is None:
        return np.asarray(array)
    return device.get(array)


def downloader(array: Any) -> Callable[[], NDArray]:
    """Return a function like `on_host` for one flat array. It reuses a pinned array, and waits once for each copy."""
    device = accelerator_of(array)
    if device is None:
        return lambda: array
    pinned = device.pinned(array.size, array.dtype)

    def download() -> NDArray:
        stream = device.current()
        stream.copy(pinned, array)
        stream.record().wait()
        return pinned

    return download


def like(array: Any, values: Any) -> Any:
    """Return `values` in the kind of memory that holds `array`, copying them only if necessary."""
    device = accelerator_of(array)
    if device is None:
        return on_host(values)
    return values if accelerator_of(values) else device.put(values)


def on_gpu_of(array: Any) -> AbstractContextManager[object]:
    """Return a context that makes the GPU of a CuPy array current. CuPy computes on the current GPU's stream."""
    device = accelerator_of(array)
    return device.current().made_current() if device else nullcontext()


def restore_into(target: Any, values: Any) -> None:
    """Copy `values` into `target`, and leave no temporary copy cached on its GPU. This may synchronize the device."""
    with on_gpu_of(target):
        target[...] = like(target, values)
    if device := accelerator_of(target):
        trim(device)
