"""Delay a GPU's stream, so that MPI gets stale data from a function that does not wait for it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from hpcdist.kernels.device import cupy_with_gpu

SPIN = r"""
extern "C" __global__ void spin(unsigned long long nanoseconds) {
    unsigned long long begin, now;
    asm volatile("mov.u64 %0, %%globaltimer;" : "=l"(begin));
    do {
        asm volatile("mov.u64 %0, %%globaltimer;" : "=l"(now));
    } while (now - begin < nanoseconds);
}
"""


@contextmanager
def busy_stream(seconds: float) -> Iterator[None]:
    """Run the block on a new stream, on which a kernel first spins for `seconds`. It needs an NVIDIA GPU to spin."""
    cupy = cupy_with_gpu()
    # Open MPI's own copies happen to wait for the default stream. Code that waits for it by name is right too.
    default = cupy.cuda.Stream.null
    with cupy.cuda.Stream(non_blocking=True) as stream:
        cupy.cuda.Stream.null = stream
        try:
            if not cupy.cuda.runtime.is_hip:
                cupy.RawKernel(SPIN, "spin")((1,), (1,), (np.uint64(1e9 * seconds),))
            yield
        finally:
            cupy.cuda.Stream.null = default
            stream.synchronize()
