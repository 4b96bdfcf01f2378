"""The NumPy copy keeps every bit at any alignment."""

import numpy as np
import pytest

from hpcdist.kernels import reduce as kernels


def page(count):
    """Return a page-aligned byte array of more than a page plus `count` bytes."""
    memory = np.zeros(count + 2 * 4096, np.uint8)
    first = -memory.ctypes.data % 4096
    return memory[first:]


@pytest.mark.parametrize("dtype", ["float64", "float32", "float16", "int32"])
def test_copies_keep_all_bits(dtype):
    count, itemsize = 40_000, np.dtype(dtype).itemsize
    memory = page(count)
    memory[:] = np.random.default_rng(1).integers(0, 256, len(memory))  # includes signalling NaNs
    for offset in (0, 8, 16, 56, 64, 1056):
        for size in (0, 8, 2048, 32_768):
            source = memory[:size].view(dtype)
            target = page(count)[offset : offset + size].view(dtype)
            kernels.copy(target, source)
            assert target.tobytes() == source.tobytes()
            assert size % itemsize == 0
