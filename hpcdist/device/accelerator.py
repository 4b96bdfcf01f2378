"""The interface that a device backend implements: memory, streams, events and inter-process memory sharing.

Stream operations are asynchronous and run in submission order. Ordering between streams, and between a stream and the
host, uses events and never a device-wide synchronization.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Any, Protocol

import numpy as np
from numpy.typing import DTypeLike, NDArray

from hpcdist.device.ipc_handles import SEEN_BY_MPI, Share

DeviceArray = Any  # a contiguous array with NumPy's dtype, size, nbytes, reshape, view and slicing


class Event(Protocol):
    """A marker in a stream that completes when all work submitted before it has finished."""

    def done(self) -> bool:
        """Return whether the event has completed, without blocking. Raises if the device reports an error."""

    def wait(self) -> None:
        """Block the calling thread until the event completes."""


class Stream(Protocol):
    """An in-order queue of asynchronous device work. Callers must keep arrays alive until their work finishes."""

    def made_current(self) -> AbstractContextManager[None]:
        """Return a context in which this thread's array operations run on this stream. Codecs and graphs need it."""

    def record(self) -> Event:
        """Record and return an event that completes after all work submitted so far."""

    def follow(self, event: Event) -> None:
        """Make all later work on this stream wait for `event`, without blocking the host."""

    def copy(self, target: Any, source: Any) -> None:
        """Enqueue a copy from `source` to `target`.

        Both arrays must have the same `nbytes` and be in device memory or pinned host memory.
        """

    def combine(self, op: str, targets: Sequence[Any], sources: Sequence[Any]) -> None:
        """Enqueue an elementwise reduction of `sources`, from left to right, into every array in `targets`.

        Args:
            op: Name of the reduction. "avg" only sums; call `average` afterwards.
            targets: Output arrays. A target may also be a source.
            sources: Input arrays, in device memory or pinned host memory. All arrays must have the same dtype and size.
                16-bit types are accumulated in float32 and rounded once.
        """

    def average(self, out: Any, total: Any, size: float) -> None:
        """Enqueue `out = total / size` for float arrays. `out` may be `total`, or have another float dtype."""

    def split(self, parts: Any, array: Any) -> None:
        """Enqueue splitting each integer of `array` into its upper and lower bit halves, stored in `parts`.

        The halves can be summed over ranks without overflow; see `hpcdist.kernels.average`.
        """

    def join(self, out: Any, parts: Any, size: int) -> None:
        """Enqueue computing the exact integer mean over `size` ranks into `out`.

        `parts` holds the upper and lower bits of each integer, as written by `split` and then summed over the ranks.
        """


class Accelerator(Protocol):
    """A device, such as a GPU, as used by this process.

    Attributes:
        kind: Device type, such as "cuda".
        number: Index among the GPUs that this process can see.
        identity: Identifier of the physical device that is equal in all processes, such as its PCI address.
        name: The vendor's model name.
    """

    kind: str
    number: int
    identity: str
    name: str

    def use(self) -> None:
        """Make this the calling thread's current device. Call this before passing device memory to MPI."""

    def problem_with(self, name: str, array: DeviceArray, writable: bool) -> str | None:
        """Return the reason why `array` cannot be a communication buffer, or None if it can.

        `name` is the argument name to use in the message, and `writable` is whether the buffer will be written.
        """

    def empty(self, count: int, dtype: DTypeLike) -> DeviceArray:
        """Allocate an uninitialized 1-D device array that MPI and other processes can access."""

    def trim(self) -> None:
        """Return the unused memory of `empty` and `put` to the device."""

    def put(self, values: NDArray) -> DeviceArray:
        """Copy a host array to a new device array. Blocks until the copy is complete."""

    def get(self, array: DeviceArray) -> NDArray:
        """Copy a device array to a new host array. Blocks until the copy is complete."""

    def pinned(self, count: int, dtype: DTypeLike) -> NDArray:
        """Allocate a 1-D array in pinned (page-locked) host memory, as `Stream.copy` requires."""

    def stream(self) -> Stream:
        """Create a stream that does not implicitly synchronize with any other stream."""

    def high_priority_stream(self) -> Stream:
        """Create a stream whose kernels are scheduled before the caller's."""

    def current(self) -> Stream:
        """Return the caller's current stream, which produces a collective's input and consumes its output."""

    def unshareable(self, array: DeviceArray) -> str | None:
        """Return the reason why other processes on this host cannot map `array`, or None if they can.

        For example, managed memory and memory from a stream-ordered pool cannot be mapped.
        """

    def share(self, array: DeviceArray) -> Share:
        """Return a handle that another process on this host can pass to `opened` to map `array`."""

    def opened(self, share: Share, dtype: DTypeLike) -> DeviceArray:
        """Map another process's buffer and return it as a 1-D array.

        Each allocation is mapped once, and stays mapped while any array refers to it.
        """

    def close(self) -> None:
        """Unmap all memory of other processes. Arrays returned by `opened` must not be used afterwards."""


_IS_MEASURING = ContextVar("is within a sweep or a study", default=False)


def trim(accelerator: Accelerator, *, is_requested: bool = True) -> None:
    """Return unused pool memory to the device.

    A pool that MPI has seen keeps its blocks for reuse, unless the program itself has asked for the memory.
    """
    if accelerator.identity not in SEEN_BY_MPI or (is_requested and not _IS_MEASURING.get()):
        accelerator.trim()


@contextmanager
def keeping_blocks() -> Iterator[None]:
    """Let no `trim` count as requested within the block, in which hpcdist frees communicators of its own."""
    token = _IS_MEASURING.set(True)
    try:
        yield
    finally:
        _IS_MEASURING.reset(token)


class _BoundGpu(threading.local):
    number: int | None = None


_BOUND_GPU = _BoundGpu()


def use_rank_gpu(number: int | None = None) -> None:
    """Bind one of hpcdist's threads to the rank's GPU. Each that can reach CUDA or MPI calls this before its work.

    A new thread has no CUDA context. CuPy and PyTorch would then open one on GPU 0, and UCX 1.17 aborts if the thread
    polls MPI while any message of the process has device memory.

    Args:
        number: The GPU that holds the data of the work. Default: the one on which the program has a context, if any.
    """
    if number is None and _BOUND_GPU.number is None:
        number = gpu_of_program()
    if number is not None and number != _BOUND_GPU.number:
        from hpcdist.device import driver

        if driver.is_usable():
            driver.bind_thread(number)
        else:
            sys.modules["cupy"].cuda.Device(number).use()
        _BOUND_GPU.number = number


def gpu_of_program() -> int | None:
    """Return the index of the GPU that the program uses through CuPy or PyTorch, or None."""
    torch_uses_gpu = getattr(sys.modules.get("torch.cuda"), "is_initialized", lambda: False)
    if "cupy" not in sys.modules and not torch_uses_gpu():
        return None
    from hpcdist.device import driver

    return max(driver.gpus_in_use(), default=None)  # an accidental context is on GPU 0


def idle(accelerator: Accelerator, count: int, dtype: DTypeLike) -> DeviceArray:
    """Allocate a 1-D device array that any stream, or MPI, may write immediately.

    A memory pool may return a block that queued work is still reading, because it assumes that the next use is on the
    same stream. This function therefore waits for the current stream before returning.
    """
    memory = accelerator.empty(count, dtype)
    if count:
        accelerator.current().record().wait()
    return memory


class ScratchMemory:
    """The scratch arrays of plans that never run at the same time, on `device` or, for None, on the host."""

    GROWTH = 1.5  # the least factor by which an array grows; plans that are bound to the smaller one keep it
    HEADROOM = 1 / 64  # uneven shards make one phase of a bucket a few elements larger than the other
    HOST_ALIGNMENT = 64  # bytes

    def __init__(self, device: Accelerator | None) -> None:
        self._device = device
        self._arrays: dict[tuple[str, bool], DeviceArray] = {}

    def __call__(self, purpose: str, count: int, dtype: DTypeLike, pinned: bool) -> DeviceArray:
        """Return `count` elements of the memory for `purpose`, which is replaced if it is too small."""
        nbytes = count * np.dtype(dtype).itemsize
        memory = self._arrays.get((purpose, pinned))
        if memory is None or memory.size < nbytes:
            size = nbytes + int(self.HEADROOM * nbytes)
            if memory is not None:
                size = max(size, int(self.GROWTH * memory.size))
            memory = self._allocate(size, pinned)
            self._arrays[purpose, pinned] = memory
        return memory[:nbytes].view(dtype)

    def _allocate(self, nbytes: int, pinned: bool) -> DeviceArray:
        if self._device:
            return self._device.pinned(nbytes, np.uint8) if pinned else idle(self._device, nbytes, np.uint8)
        padded = np.empty(nbytes + self.HOST_ALIGNMENT, np.uint8)
        return padded[-padded.ctypes.data % self.HOST_ALIGNMENT :][:nbytes]

    def clear(self) -> None:
        """Drop the arrays, so that they are freed with their plans."""
        self._arrays.clear()


def accelerator_of(array: Any) -> Accelerator | None:
    """Return the device that holds `array`, or None for host arrays and objects that are not arrays."""
    if type(array) is np.ndarray:  # fast path for the common case
        return None
    cupy = sys.modules.get("cupy")  # a program without GPU arrays never imports it
    if cupy is None or not isinstance(array, cupy.ndarray):
        return None
    from hpcdist.device import cuda

    return cuda.accelerator(array.device.id)
