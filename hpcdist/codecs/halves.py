"""The casts of the codecs "float16" and "bfloat16". An ordinary plan sums the 16-bit array between them.

The array is scaled first, so values that fit the type cannot overflow. float16 rounds values below about 6e-8 times the
number of ranks to zero. A gradient beyond its range ends the trainer or `DistributedOptimizer` with an error, unless
there is a loss scale.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcdist.device.accelerator import accelerator_of, idle
from hpcdist.kernels.average import WIDENED_DTYPES
from hpcdist.kernels.float_mode import in_default_mode
from hpcdist.kernels.host_loops import loops_for
from hpcdist.kernels.reduce import HOST_DTYPES

BLOCK = 1 << 16  # elements, which stay in the cache between their scaling and their cast


class HalfCopy:
    """A flat 16-bit array for the float32 arrays that are `like` a given one, divided by the power of two `divisor`.

    On a GPU, the methods enqueue one kernel on the current stream.
    """

    def __init__(self, like: Any, codec: str, divisor: int) -> None:
        dtype = HOST_DTYPES[codec]
        self.device = accelerator_of(like)
        self.array = idle(self.device, like.size, dtype) if self.device else np.empty(like.size, dtype)
        self._kind = WIDENED_DTYPES.index(codec)
        self._divisor = divisor

    @in_default_mode
    def fill(self, values: Any) -> None:
        """Scale and round the flat `values` into `array`."""
        if self.device:
            self.device.current().average(self.array, values, self._divisor)
            return
        loops = loops_for(self.array)
        scaled = np.empty_like(values[:BLOCK])
        with np.errstate(all="ignore"):
            for start in range(0, values.size, BLOCK):
                halves = self.array[start : start + BLOCK]
                block = np.multiply(values[start : start + BLOCK], 1 / self._divisor, out=scaled[: halves.size])
                if loops:
                    loops.narrow(self._kind, block, halves, 1)
                else:
                    halves[:] = block

    @in_default_mode
    def deliver(self, values: Any) -> None:
        """Write `array` into the flat `values`, in their scale."""
        if self.device:
            self.device.current().average(values, self.array, 1 / self._divisor)
            return
        loops = loops_for(values)
        with np.errstate(all="ignore"):
            for start in range(0, values.size, BLOCK):
                block = values[start : start + BLOCK]
                if loops:
                    loops.widen(self._kind, block, self.array[start : start + BLOCK])
                else:
                    block[:] = self.array[start : start + BLOCK]
                block *= self._divisor
