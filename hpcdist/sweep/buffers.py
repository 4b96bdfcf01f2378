"""Allocate, fill and read the buffers of a sweep, in host or device memory.

Test data and fill patterns are uploaded to a device once, so refilling a device buffer needs only on-device copies.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.device import Accelerator

PIECE = 1 << 20  # bytes


class Buffers:
    """Allocates, fills and reads a sweep's benchmark buffers in host memory. `DeviceBuffers` does so on a GPU."""

    def empty(self, count: int, dtype: np.dtype) -> Any:
        """Allocate a 1-D buffer of `count` elements. Raises MemoryError if the allocation fails."""
        return np.zeros(count, dtype)

    def put(self, values: NDArray) -> Any:
        """Prepare the host array `values` as a source for `copy`. In host memory, it is returned unchanged."""
        return values

    def copy(self, target: Any, source: Any) -> None:
        """Copy `source`, test data prepared by `put`, into the buffer `target`."""
        target[:] = source

    def fill(self, target: Any, byte: int) -> None:
        """Set every byte of `target` to `byte`."""
        target.view(np.uint8).fill(byte)

    def get(self, buffer: Any, dtype: np.dtype) -> NDArray:
        """Return the contents of `buffer` as a host array, viewed as `dtype`."""
        return buffer.view(dtype)


class DeviceBuffers(Buffers):
    """Allocates, fills and reads a sweep's benchmark buffers in device memory. Every operation blocks."""

    def __init__(self, accelerator: Accelerator) -> None:
        self.accelerator = accelerator
        self.stream = accelerator.stream()
        self._piece = cache(lambda byte: accelerator.put(np.full(PIECE, byte, np.uint8)))

    def empty(self, count: int, dtype: np.dtype) -> Any:
        """Allocate a 1-D device array of `count` elements."""
        return self.accelerator.empty(count, dtype)

    def put(self, values: NDArray) -> Any:
        """Upload `values` and return the device array."""
        return self.accelerator.put(values)

    def copy(self, target: Any, source: Any) -> None:
        """Copy `source` into `target` on the device, and wait for the copy to finish."""
        self.stream.follow(self.accelerator.current().record())
        self.stream.copy(target, source)
        self.stream.record().wait()

    def fill(self, target: Any, byte: int) -> None:
        """Set every byte of `target` to `byte`, using on-device copies of a cached pattern."""
        flat, piece = target.view(np.uint8), self._piece(byte)
        self.stream.follow(self.accelerator.current().record())
        for low in range(0, flat.size, PIECE):
            part = flat[low : low + PIECE]
            self.stream.copy(part, piece[: part.size])
        self.stream.record().wait()

    def get(self, buffer: Any, dtype: np.dtype) -> NDArray:
        """Return a host copy of the device array `buffer`, viewed as `dtype`."""
        return self.accelerator.get(buffer).view(dtype)
