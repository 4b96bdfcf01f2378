"""The short entry of blocking calls on GPUs: repeat an earlier call without validating it again.

It serves the all-reduce, the reduce-scatter and the all-gather, on CuPy arrays and on tensors, through their addresses.
A Python call costs a tenth of a kernel launch, so this code calls CUDA directly and makes few other calls.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from hpcdist.algorithms import ONE_KERNEL, REPRODUCIBLE
from hpcdist.collectives.agree.arguments import DeviceCall
from hpcdist.collectives.plan.plan import Plan
from hpcdist.collectives.run.host.arguments import RunArguments
from hpcdist.collectives.run.lifecycle import Loan
from hpcdist.device import Accelerator, DeviceArray, driver, paths
from hpcdist.device.cuda_streams import is_system_memory
from hpcdist.device.cuda_tensors import cupy_view
from hpcdist.device.kernel_spans import record_input
from hpcdist.kernels.device import cupy_with_gpu
from hpcdist.kernels.reduce import HOST_DTYPES
from hpcdist.util.recorder import RECORDER

PADDED = (paths.AUTO, REPRODUCIBLE, ONE_KERNEL)  # any other algorithm cuts its chunks as it does in a plan
SMALLEST_CLASS = 256  # elements
COLLECTIVES = ("allreduce", "reduce_scatter", "allgather")
BYTE = np.dtype(np.uint8)

Memory = tuple[int, int, Any, int]  # of a contiguous array: its address, bytes, NumPy dtype and GPU
Span = tuple[int, int, int]  # an address, its offset in the collective's whole array, and its bytes
# Takes the call's input and output arrays, their spans, the whole array if the run may overwrite that, and the stream.
Repeat = Callable[[Any, Any, Span, Span, Any, int], None]


def call_key(plan_identity: int, count: int) -> int:
    """Return what the ranks compare. A plan's identity may hold only the size class of the call's `count`."""
    return plan_identity ^ count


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
        return not address % array.itemsize and (not is_system_memory(array) if is_staged else is_shareable(address))

    return may_borrow


def repeater(plan: Plan, workspace: DeviceArray, execute: Callable[[Plan, Loan | None], None]) -> Repeat:
    """Return the function that runs `plan`: in the caller's whole array if it may, or else in its `workspace`."""
    cupy = cupy_with_gpu()
    runtime = cupy.cuda.runtime
    borrows = takes_loans(plan)
    may_borrow = borrowing_test(plan)
    itemsize = workspace.itemsize

    def loan_for(whole: Any, nbytes: int) -> DeviceArray:
        if whole is not None and type(whole) is not cupy.ndarray:
            whole = cupy_view(whole, workspace.dtype)
        return whole if whole is not None and may_borrow(whole) else workspace[: nbytes // itemsize]

    def repeat(_buffer: Any, _out: Any, source: Span, target: Span, whole: Any, stream: int) -> None:
        source_address, source_offset, source_nbytes = source
        target_address, target_offset, target_nbytes = target
        array = loan_for(whole, max(source_nbytes, target_nbytes)) if borrows else workspace
        base = array.data.ptr
        if source_address != base + source_offset:
            runtime.memcpyAsync(base + source_offset, source_address, source_nbytes, runtime.memcpyDefault, stream)
        execute(plan, ((array,), None) if borrows else None)
        if target_address != base + target_offset:
            runtime.memcpyAsync(target_address, base + target_offset, target_nbytes, runtime.memcpyDefault, stream)
            runtime.streamSynchronize(stream)  # the next call may use the workspace from another stream

    return repeat


def _memory_of_array(array: DeviceArray) -> Memory | None:
    data = array.data
    is_plain = array._c_contiguous and not is_system_memory(array)
    return (data.ptr, array.nbytes, array.dtype, data.device_id) if is_plain else None


def _tensor_reader(torch: Any) -> Callable[[Any], Memory | None]:
    dtypes = {getattr(torch, name, None): dtype for name, dtype in HOST_DTYPES.items()}
    strided = torch.strided

    def memory_of(tensor: Any) -> Memory | None:
        if not (tensor.is_cuda and tensor.layout is strided and tensor.dtype in dtypes and tensor.is_contiguous()):
            return None
        if tensor.is_conj() or tensor.is_neg() or not (address := tensor.data_ptr()):
            return None
        return address, tensor.nbytes, dtypes[tensor.dtype], tensor.get_device()

    return memory_of


def _after_recording(check: Callable[[RunArguments], bool], device: Accelerator, arguments: RunArguments) -> bool:
    record_input(device)
    return check(arguments)


class _Entry(NamedTuple):
    device: Any  # a `CudaAccelerator`
    plan_identity: int
    first_count: int
    first_check: RunArguments
    repeat: Repeat
    takes_tensors: bool


class DeviceEntries(dict[tuple, _Entry]):
    """The calls that one of `size` ranks can repeat. `check` finds out whether all ranks make the same call."""

    def __init__(self, check: Callable[[RunArguments], bool], rank: int, size: int) -> None:
        self._check = self._plain_check = check
        self._rank = rank
        self._size = size
        self._readers: dict[type, Callable[[Any], Memory | None]] = {}

    def add(self, call: DeviceCall, plan_identity: int, repeat: Repeat, takes_tensors: bool) -> None:
        """Let `repeat` serve later calls like `call`."""
        cupy = cupy_with_gpu()
        self._readers[cupy.ndarray] = _memory_of_array
        self._current_gpu = cupy.cuda.runtime.getDevice
        self._cupy_stream = cupy.cuda.get_current_stream
        torch = sys.modules.get("torch")
        if torch and torch.Tensor not in self._readers and hasattr(torch._C, "_cuda_getCurrentRawStream"):
            self._readers[torch.Tensor] = self._readers[torch.nn.Parameter] = _tensor_reader(torch)
            self._torch_stream = torch._C._cuda_getCurrentRawStream  # the public function takes 20 times as long
        if RECORDER.is_on:
            self._check = partial(_after_recording, self._plain_check, call.device)
        check = RunArguments(key=call_key(plan_identity, call.count))
        key = _key(call.collective, call.dtype, call.op, call.algorithm, call.count)
        self[key] = _Entry(call.device, plan_identity, call.count, check, repeat, takes_tensors)

    def enter(
        self,
        collective: str,
        buffer: Any,
        out: Any,
        op: object,
        algorithm: object,
        stream: int | None = None,
        as_bytes: bool = False,
    ) -> bool | None:
        """Run a call if all ranks make it. Return whether it ran, or None if no entry takes it. Collective.

        The call follows the `stream` with this handle, or else the one that is current in the arrays' library.
        """
        read = self._readers.get(type(buffer))
        if read is None or not (type(op) is type(algorithm) is str) or not (memory := read(buffer)):
            return None
        address, nbytes, dtype, gpu = memory
        itemsize = 1 if as_bytes else dtype.itemsize
        if out is None:
            out = whole = buffer
            source = target = address, 0, nbytes
            if collective == "reduce_scatter":
                offset, part_nbytes = self._own_part(nbytes, itemsize)
                target = address + offset, offset, part_nbytes
        else:
            result = read(out) if self._readers.get(type(out)) is read else None
            if not result or result[2:] != (dtype, gpu) or (collective == "allreduce" and out.shape != buffer.shape):
                return None
            if not (spans := self._spans(collective, memory, result, itemsize)):
                return None
            source, target = spans
            whole = None if collective == "reduce_scatter" else out
            nbytes = max(nbytes, result[1])
        count = nbytes // itemsize
        entry = self.get(_key(collective, BYTE if as_bytes else dtype, op, algorithm, count))
        is_tensor = read is not _memory_of_array
        if entry is None or not gpu == entry.device.number == self._current_gpu():
            return None
        if is_tensor and not entry.takes_tensors:
            return None
        is_first_count = count == entry.first_count
        if not self._check(
            entry.first_check if is_first_count else RunArguments(key=call_key(entry.plan_identity, count))
        ):
            return False

        cupy_stream = self._cupy_stream(gpu)  # plans follow it
        if stream is None:
            stream = self._torch_stream(gpu) if is_tensor else cupy_stream.ptr
        try:
            if stream != cupy_stream.ptr:
                entry.device.foreign_stream(stream).raw.use()
            entry.repeat(buffer, out, source, target, whole, stream)
        except BaseException:
            self.clear()  # only the long way checks for interrupted plans
            raise
        finally:
            if stream != cupy_stream.ptr:
                cupy_stream.use()
        return True

    def _own_part(self, nbytes: int, itemsize: int) -> tuple[int, int]:
        """Return the offset and the bytes of this rank's part of an array."""
        count = nbytes // itemsize
        start = count * self._rank // self._size
        stop = count * (self._rank + 1) // self._size
        return start * itemsize, (stop - start) * itemsize

    def _spans(self, collective: str, buffer: Memory, out: Memory, itemsize: int) -> tuple[Span, Span] | None:
        """Return the spans of a call's input and output, or None if their sizes or their overlap are invalid."""
        source, source_nbytes, _, _ = buffer
        target, target_nbytes, _, _ = out
        are_apart = source + source_nbytes <= target or target + target_nbytes <= source
        if collective == "allreduce":
            return ((source, 0, source_nbytes), (target, 0, target_nbytes)) if are_apart else None
        if collective == "allgather":
            offset, nbytes = self._own_part(target_nbytes, itemsize)
            is_valid = source_nbytes == nbytes and (are_apart or source == target + offset)
            return ((source, offset, nbytes), (target, 0, target_nbytes)) if is_valid else None
        offset, nbytes = self._own_part(source_nbytes, itemsize)
        is_valid = target_nbytes == nbytes and (are_apart or target == source + offset)
        return ((source, 0, source_nbytes), (target, offset, nbytes)) if is_valid else None


def _key(collective: str, dtype: np.dtype, op: object, algorithm: object, count: int) -> tuple:
    if collective == "allreduce" and algorithm in PADDED:
        count = size_class(count)
    return collective, dtype, op, algorithm, count, os.environ.get(paths.ENVIRONMENT)
