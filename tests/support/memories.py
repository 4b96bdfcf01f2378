"""Buffer allocators that let the same test cases run on host memory and on device memory."""

import numpy as np

from hpcdist.device import cuda_aware, paths


class HostMemory:
    """Buffers that are NumPy arrays."""

    path = paths.HOST

    def put(self, values):
        """Return a new buffer with a copy of `values`."""
        return values.copy()

    def get(self, buffer):
        """Return the contents of a buffer as a NumPy array."""
        return buffer

    def fill(self, buffer, values):
        """Overwrite a buffer, as a user's kernel would."""
        buffer[...] = values

    def zeros(self, count, dtype="float64"):
        """Return a new buffer of zeros."""
        return self.put(np.zeros(count, dtype))


class DeviceMemory(HostMemory):
    """Device arrays that use one data path. Their values are written asynchronously on the current stream."""

    def __init__(self, accelerator, path, pooled):
        """`pooled(count, dtype)` must allocate an array that other processes cannot open through IPC."""
        self.accelerator, self.path, self.pooled = accelerator, path, pooled

    def put(self, values):
        buffer = self.accelerator.put(np.zeros_like(values))
        self.fill(buffer, values)
        return buffer

    def get(self, buffer):
        return self.accelerator.get(buffer)

    def fill(self, buffer, values):
        buffer[...] = self.accelerator.put(values)


def on_path(accelerator, path, pooled, monkeypatch):
    """Return a `DeviceMemory`, and force all calls of the test onto the data path `path`."""
    monkeypatch.setenv(paths.ENVIRONMENT, path)
    monkeypatch.setenv(cuda_aware.ENVIRONMENT, str(int(path == paths.AWARE)))
    return DeviceMemory(accelerator, path, pooled)
