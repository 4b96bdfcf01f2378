"""The short entry of a blocking all-reduce on CuPy arrays: repeat an earlier call without validating it again.

A Python call costs a tenth of a kernel launch, so this code calls CUDA directly and makes few other calls.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from hpcdist.algorithms import ONE_KERNEL, REPRODUCIBLE
from hpcdist.collectives.arguments import DeviceCall
from hpcdist.collectives.executor.host.arguments import RunArguments
from hpcdist.collectives.executor.lifecycle import Loan
from hpcdist.collectives.plan import Plan
from hpcdist.device import DeviceArray, driver, paths
from hpcdist.kernels.device import cupy_with_gpu

PADDED = (paths.AUTO, REPRODUCIBLE, ONE_KERNEL)  # any other algorithm cuts its chunks as it does in a plan
SMALLEST_CLASS = 256  # elements
Repeat = Callable[[DeviceArray, DeviceArray], None]  # all-reduces the first array into the second


def size_class(count: int) -> int:
    """Round `count` up by at most an eighth, or to the smallest class. Padded calls of a class share their plan."""
    if count <= SMALLEST_CLASS:
        return SMALLEST_CLASS
    step = 1 << (count - 1).bit_length() - 4
    return -(-count // step) * step


def takes_loans(plan: Plan) -> bool:
    """Return whether `plan` can run on other arrays than its own. The answer is the same on all ranks."""
    return plan.bound.is_graph and plan.node_path != paths.PEER


def borrowing_test(plan: Plan) -> Callable[[DeviceArray], bool]:
    """Return the test of whether a plan that takes loans may run on a CuPy array. A rank decides that alone."""
    is_staged = plan.path == plan.node_path == paths.STAGED
    is_shareable = driver.sharing_test()  # see `paths.against_aware`

    def may_borrow(array: DeviceArray) -> bool:
        address = array.data.ptr
        return not address % array.itemsize and (is_staged or is_shareable(address))

    return may_borrow


def repeater(plan: Plan, workspace: DeviceArray, execute: Callable[[Plan, Loan | None], None]) -> Repeat:
    """Return the function that runs `plan`: in the caller's output if it may, or else in its `workspace`."""
    cuda = cupy_with_gpu().cuda
    runtime = cuda.runtime
    gpu = workspace.data.device_id
    borrows = takes_loans(plan)
    may_borrow = borrowing_test(plan)

    def repeat(buffer: DeviceArray, out: DeviceArray) -> None:
        array = workspace
        if borrows:
            array = out if may_borrow(out) else workspace[: out.size]
        if array is not buffer:
            stream = cuda.get_current_stream(gpu).ptr
            runtime.memcpyAsync(array.data.ptr, buffer.data.ptr, out.nbytes, runtime.memcpyDefault, stream)
        execute(plan, ((array,), None) if borrows else None)
        if array is not out:
            runtime.memcpyAsync(out.data.ptr, array.data.ptr, out.nbytes, runtime.memcpyDefault, stream)
            runtime.streamSynchronize(stream)  # the next call may use the workspace from another stream

    return repeat


class Entries(dict[tuple, tuple[int, int, RunArguments, Repeat]]):
    """For each all-reduce that can be repeated: its GPU, its first count, its same-call check, and its function.

    `check` runs the communicator's check that all ranks make the same call.
    """

    def __init__(self, check: Callable[[RunArguments], bool]) -> None:
        self._check = check
        self._array_type: Any = None

    def add(self, call: DeviceCall, identity: int, repeat: Repeat) -> None:
        """Let `repeat` serve later calls like `call`, whose `identity` includes the count by an exclusive or."""
        cupy = cupy_with_gpu()
        self._array_type = cupy.ndarray
        self._current_gpu = cupy.cuda.runtime.getDevice
        count = size_class(call.count) if call.algorithm in PADDED else call.count
        key = call.dtype, call.op, call.algorithm, count, os.environ.get(paths.ENVIRONMENT)
        self[key] = self._current_gpu(), call.count, RunArguments(key=identity), repeat

    def enter(self, buffer: Any, out: Any, op: object, algorithm: object) -> bool | None:
        """Run an all-reduce if all ranks make it. Return whether it ran, or None if no entry takes it. Collective."""
        if type(buffer) is not self._array_type or not (type(op) is type(algorithm) is str and buffer._c_contiguous):
            return None
        count = size_class(buffer.size) if algorithm in PADDED else buffer.size
        entry = self.get((buffer.dtype, op, algorithm, count, os.environ.get(paths.ENVIRONMENT)))
        if entry is None or not (out is None or _is_plain_output(out, buffer)):
            return None
        gpu, first_count, check_arguments, repeat = entry
        if not buffer.data.device_id == gpu == self._current_gpu():
            return None
        if buffer.size != first_count:
            check_arguments = RunArguments(key=check_arguments.key ^ first_count ^ buffer.size)
        if not self._check(check_arguments):
            return False
        try:
            repeat(buffer, buffer if out is None else out)
        except BaseException:
            self.clear()  # only the long way checks for interrupted plans
            raise
        return True


def _is_plain_output(out: Any, buffer: DeviceArray) -> bool:
    """Return whether `out` is a CuPy array like the contiguous `buffer`, on its GPU, that does not overlap it."""
    if type(out) is not type(buffer) or (out.shape, out.dtype) != (buffer.shape, buffer.dtype):
        return False
    is_apart = abs(out.data.ptr - buffer.data.ptr) >= buffer.nbytes
    return is_apart and out._c_contiguous and out.data.device_id == buffer.data.device_id
