"""Reductions that run in an accumulator array of another format: most averages, and the logical operators.

A sum could overflow or lose precision in the input dtype. So float16 and bfloat16 are summed in float32 and the mean is
rounded once. int32, int64 and uint64 are split into their high and low halves, which are summed separately and exactly;
other integers are summed in int64. An integer mean is rounded toward zero. Logical operators reduce truth values.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.collectives.agree.signature import accumulator_format
from hpcdist.collectives.run.lifecycle import Bound, BoundWrapper
from hpcdist.device.accelerator import Accelerator, DeviceArray
from hpcdist.kernels.average import WIDENED_DTYPES, joined, split_up
from hpcdist.kernels.float_mode import in_default_mode
from hpcdist.kernels.host_loops import loops_for
from hpcdist.kernels.reduce import combine_in_order
from hpcdist.schedule.averages import prescale_for

Conversions = tuple[Callable[[], object], Callable[[], object]]  # convert to and from the accumulator


def host_conversions(accumulator: NDArray, buffer: NDArray, out: NDArray, size: int) -> Conversions:
    """Return two functions: one converts `buffer` into `accumulator`, the other `accumulator` into `out`.

    The arrays are flat. The functions use compiled code where it exists and the arrays are aligned, and else NumPy.
    """
    name = buffer.dtype.name
    is_widened = name in WIDENED_DTYPES and accumulator.dtype != bool and accumulator.nbytes != buffer.nbytes
    loops = loops_for(accumulator, buffer, out) if is_widened else None
    if not loops:
        return _numpy_conversions(accumulator, buffer, out, size)
    kind = WIDENED_DTYPES.index(name)
    return partial(loops.widen, kind, accumulator, buffer), partial(loops.narrow, kind, accumulator, out, size)


@in_default_mode
def reduce_canonically(rows: NDArray, op: str) -> NDArray:
    """Reduce the rows of a matrix in this process, with the bits that `algorithm="reproducible"` gives one per rank."""
    size = len(rows)
    wide = accumulator_format(rows.dtype, op, at_once=False)
    result = np.empty_like(rows[0])
    sums = np.empty((size, wide.each * result.size), wide.dtype)
    prescale = prescale_for(size) if wide.op == "avg" else 1
    for total, row in zip(sums, rows, strict=True):
        widen, _ = host_conversions(total, row, result, size)
        widen()
        combine_in_order(wide.op, [total], [total], prescale)
    for level in range((size - 1).bit_length()):  # a binary tree over the rows, with its root in row 0
        distance = 1 << level
        for left, right in zip(sums[:: 2 * distance], sums[distance :: 2 * distance], strict=False):
            combine_in_order(wide.op, [left, right], [left])
    divisor = size / prescale if wide.op == "avg" else 1
    combine_in_order(wide.op, [sums[0]], [sums[0]], divisor)
    _, narrow = host_conversions(sums[0], result, result, size)
    narrow()
    return result


def _numpy_conversions(accumulator: NDArray, buffer: NDArray, out: NDArray, size: int) -> Conversions:
    if buffer.dtype.kind == "c":
        buffer = buffer.view(accumulator.dtype)
        out = out.view(accumulator.dtype)
    is_split = accumulator.size > buffer.size

    @in_default_mode
    def widen() -> None:
        accumulator[:] = split_up(buffer) if is_split else buffer

    @in_default_mode
    def narrow() -> None:
        with np.errstate(all="ignore"):
            if is_split:
                out[:] = joined(accumulator, size)
            elif accumulator.dtype.kind == "i" and accumulator.dtype != out.dtype:
                out[:] = np.sign(accumulator) * (np.abs(accumulator) // size)
            else:
                out[:] = accumulator

    return widen, narrow


def _device_conversions(accelerator: Accelerator, accumulator: Any, buffer: Any, out: Any, size: int) -> Conversions:
    """Return two GPU functions: one converts `buffer` into `accumulator`, the other `accumulator` into `out`.

    The first runs on the caller's stream. The second runs on a shared one, because any thread may call it, and the
    caller's stream may have later work by then.
    """
    from hpcdist.device.shared_streams import shared_streams

    has_kernels = buffer.dtype.name in WIDENED_DTYPES and accumulator.dtype != bool
    is_integer = buffer.dtype.kind == "i"
    widen_without_kernel, narrow_without_kernel = _numpy_conversions(accumulator, buffer, out, size)

    def widen() -> None:
        stream = accelerator.current()
        if is_integer:
            stream.split(accumulator, buffer)
        else:
            stream.average(accumulator, buffer, 1)  # a division by 1 only converts the type

    def narrow() -> None:
        stream = shared_streams(accelerator).compute
        if has_kernels and is_integer:
            stream.join(out, accumulator, size)
        elif has_kernels:
            stream.average(out, accumulator, 1)
        else:
            with stream.made_current():
                narrow_without_kernel()
        stream.record().wait()

    if has_kernels:
        return widen, narrow
    return widen_without_kernel, narrow


class Converting(BoundWrapper):
    """Base class of the executors that run a reduction on a copy of the caller's array in another format."""

    @abstractmethod
    def _convert_input(self) -> None: ...

    @abstractmethod
    def _convert_result(self) -> None: ...

    def _begin(self) -> None:
        self._convert_input()
        self._inner.start()

    def _attempt(self) -> bool:
        if not self._inner.test():
            return False
        self._convert_result()
        return True

    def _complete(self) -> None:
        self._inner.wait()
        self._convert_result()

    def _run_whole(self) -> None:
        self._convert_input()
        self._inner()
        self._convert_result()


class Averaged(Converting):
    """A reduction computed in a separate accumulator array: convert the input, all-reduce, and convert back."""

    def __init__(
        self,
        inner: Bound,
        accumulator: NDArray | DeviceArray,
        buffer: NDArray | DeviceArray,
        out: NDArray | DeviceArray,
        size: int,
        accelerator: Accelerator | None,
    ) -> None:
        """Wrap an all-reduce of the accumulator with the conversions to and from the caller's arrays.

        Args:
            inner: Bound in-place all-reduce of `accumulator`.
            accumulator: Accumulator array, in the format returned by `accumulator_format`.
            buffer: Input array. It is not modified unless it is also `out`.
            out: Output array.
            size: Number of ranks.
            accelerator: Device that holds the arrays, or None for host memory.
        """
        self._conversions = partial(_device_conversions, accelerator) if accelerator else host_conversions
        arrays = accumulator, buffer.reshape(-1), out.reshape(-1)
        self._keep = [*arrays]
        self._size = size
        self._own = [self._conversions(*arrays, size)]
        self._current = self._own
        super().__init__(inner)

    def _convert_input(self) -> None:
        if self.loan:
            accumulator, buffer, _ = self._keep
            each = accumulator.size // max(1, buffer.size)
            flat = [window.reshape(-1) for window in self.loan[0]]
            parts = accumulator.reshape(len(flat), accumulator.size // len(flat))
            self._current = [
                self._conversions(part[: each * window.size], window, window, self._size)
                for part, window in zip(parts, flat, strict=True)
            ]
        for widen, _ in self._current:
            widen()

    def _convert_result(self) -> None:
        for _, narrow in self._current:
            narrow()
        self._current = self._own

    def _forget(self) -> None:
        self._keep = []
        self._own.clear()
