"""Copy arrays between host and device memory, for code that accepts both kinds."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.device.accelerator import accelerator_of


def on_host(array: Any) -> NDArray:
    """Return `array` as a NumPy array. A device array is copied, after the work on the current stream."""
    device = accelerator_of(array)
    if device is None:
        return np.asarray(array)
    return device.get(array).view(device.dtype_of(array))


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
