"""CUDA streams and events. Repeated work costs the host little: events are reused, and launches are packed once."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from operator import attrgetter
from typing import Any

import numpy as np

from hpcdist.kernels.average import average, join, split
from hpcdist.kernels.combine import combine_at
from hpcdist.kernels.device import Device, Launch, recorded

SUCCESS, NOT_READY = 0, 600  # cudaError_t
KNOWN_LAUNCHES = 8192  # the most launches that are cached; each takes up to 2 KiB

_layout = attrgetter("data.ptr", "size", "dtype", "_c_contiguous")  # `flags` would double the time
_LAUNCHES: dict[Hashable, Launch | None] = {}  # keyed by the GPU and all that determines the kernel's arguments
_SPARE_EVENTS: defaultdict[int, list[Any]] = defaultdict(list)  # by GPU
# Keeps all events alive. Otherwise the cycle collector could destroy one while `CudaEvent.__del__` recycles it.
_EVENTS: list[Any] = []


def is_system_memory(array: Any) -> bool:
    """Return whether a CuPy array comes from `malloc_system`. A copy reads that at once, not in its stream's order."""
    memory = array.data.mem
    return getattr(memory, "identity", type(memory).__name__) == "SystemMemory"  # a pool's block names its origin


class CudaEvent:
    """A CUDA event with timing disabled. Once nothing refers to it, `raw` goes to the list `spare`, if there is one."""

    __slots__ = ("_runtime", "_spare", "raw")

    def __init__(self, raw: Any, runtime: Any, spare: list[Any] | None = None) -> None:
        self.raw = raw
        self._runtime = runtime
        self._spare = spare

    def __del__(self) -> None:
        if self._spare is not None:  # recording it again does not affect the streams that already wait for it
            self._spare.append(self.raw)

    def done(self) -> bool:
        """Return whether the event has completed, without blocking.

        Raises:
            CUDARuntimeError: If work on the device failed. CuPy's `Event.done` would hide this error.
        """
        status = self._runtime.eventQuery(self.raw.ptr)
        if status not in (SUCCESS, NOT_READY):
            raise self._runtime.CUDARuntimeError(status)
        return status == SUCCESS

    def wait(self) -> None:
        """Block the calling thread until the event completes."""
        self.raw.synchronize()


class CudaStream:
    """An in-order queue of GPU work, backed by a CuPy stream. Any thread can use it, whatever its current GPU."""

    def __init__(self, raw: Any, device: Any, cupy: Any, kernels: Device) -> None:
        self.raw = raw
        self._device = device
        self._cupy = cupy
        self._kernels = kernels
        self._runtime = cupy.cuda.runtime
        self._number = device.id
        self._handle = raw.ptr
        self._spare = _SPARE_EVENTS[device.id]

    def _on_gpu(self, function: Callable[..., object], *arguments: Any) -> None:
        """Call `function` while this stream's GPU is current. This is faster than a `with` block."""
        runtime = self._runtime
        previous_gpu = runtime.getDevice()
        runtime.setDevice(self._number)  # also gives a new thread its context
        try:
            function(*arguments)
        finally:
            if previous_gpu != self._number:
                runtime.setDevice(previous_gpu)

    @contextmanager
    def made_current(self) -> Iterator[None]:
        """Run this thread's array operations and launches on this stream and its GPU for a `with` block."""
        with self._device:
            previous_stream = self._cupy.cuda.get_current_stream()
            self.raw.use()  # `with self.raw` would afterwards drop a stream that the caller selected with `use()`
            try:
                yield
            finally:
                previous_stream.use()

    def record(self) -> CudaEvent:
        """Record and return an event that completes after all work submitted so far."""
        try:
            event = self._spare.pop()
        except IndexError:
            with self._device:
                event = self._cupy.cuda.Event(disable_timing=True)
            _EVENTS.append(event)
        self._on_gpu(self._runtime.eventRecord, event.ptr, self._handle)
        return CudaEvent(event, self._runtime, self._spare)

    def is_idle(self) -> bool:
        """Return whether all work on this stream has finished, without blocking."""
        return bool(self.raw.done)

    def follow(self, event: Any) -> None:
        """Make all later work on this stream wait for `event`, without blocking the host."""
        self._on_gpu(self._runtime.streamWaitEvent, self._handle, event.raw.ptr)

    def copy(self, target: Any, source: Any) -> None:
        """Enqueue a copy from `source` to `target`, each in device memory or pinned host memory.

        Raises:
            ValueError: If the sizes in bytes differ, an array is not contiguous, or a host array is not pinned.
        """
        if target.nbytes != source.nbytes:
            raise ValueError(
                f"source and target must have the same size, got {source.nbytes} and {target.nbytes} bytes"
            )
        if target.nbytes:
            runtime = self._runtime
            target_ptr = self._address("target", target)
            source_ptr = self._address("source", source)
            if not isinstance(source, np.ndarray) and is_system_memory(source):
                self.raw.synchronize()
            self._on_gpu(
                runtime.memcpyAsync, target_ptr, source_ptr, target.nbytes, runtime.memcpyDefault, self._handle
            )

    def launch(self, launch: Launch) -> None:
        """Enqueue a kernel that was bound on this stream's GPU."""
        self._on_gpu(launch, self._handle)

    def _layouts(self, target_count: int, arrays: Sequence[Any]) -> tuple[Any, ...]:
        """Return the address, size and dtype of each array, for a key of `_LAUNCHES`. The targets come first."""
        try:
            return (*map(_layout, arrays),)
        except (AttributeError, ValueError):  # there is a host array, which must be checked at every launch
            layouts = []
            for row, array in enumerate(arrays):
                name = f"targets[{row}]" if row < target_count else f"sources[{row - target_count}]"
                layouts.append((self._address(name, array), array.size, array.dtype))
            return tuple(layouts)

    def _bind(self, key: Hashable, launcher: Callable[..., None], *arguments: Any) -> Launch | None:
        """Pack and cache the launch that `launcher(*arguments)` would make. Return None if it has nothing to do."""
        if len(_LAUNCHES) >= KNOWN_LAUNCHES:
            _LAUNCHES.clear()
        with self._device:
            launch = recorded(launcher, *arguments)
            _LAUNCHES[key] = launch
        return launch

    def combine(self, op: str, targets: Sequence[Any], sources: Sequence[Any], *scales: Any) -> None:
        """Enqueue an elementwise reduction of `sources`, from left to right, into every array in `targets`.

        See `hpcdist.kernels.combine.combine_at`, whose `factors`, `divisor` and `most_blocks` the `scales` are.

        Raises:
            ValueError: If the arrays differ in dtype or size, there are too many of them, one is not contiguous, or a
                host array is not pinned.
        """
        key = self._number, op, scales, len(targets), self._layouts(len(targets), (*targets, *sources))
        launch = _LAUNCHES.get(key)
        if launch is None:
            launch = self._bind_combine(key, op, targets, sources, scales)
        if launch is not None:
            self._on_gpu(launch, self._handle)

    def _bind_combine(
        self, key: Hashable, op: str, targets: Sequence[Any], sources: Sequence[Any], scales: tuple
    ) -> Launch | None:
        formats = {(array.size, array.dtype.name) for array in (*targets, *sources)}
        if len(formats) != 1:
            raise ValueError(f"arrays to reduce must have the same size and dtype, got {sorted(formats)}")
        count, dtype_name = formats.pop()
        target_ptrs = [self._address(f"targets[{row}]", array) for row, array in enumerate(targets)]
        source_ptrs = [self._address(f"sources[{row}]", array) for row, array in enumerate(sources)]
        kernel_op = "sum" if op == "avg" else op
        return self._bind(key, combine_at, kernel_op, dtype_name, target_ptrs, source_ptrs, count, *scales)

    def average(self, out: Any, total: Any, size: float) -> None:
        """Enqueue `out = total / size` for float arrays; see `hpcdist.kernels.average`."""
        key = self._number, size, self._layouts(1, (out, total))
        launch = _LAUNCHES.get(key)
        if launch is None:
            launch = self._bind(key, average, out, total, size)
        if launch is not None:
            self._on_gpu(launch, self._handle)

    def split(self, parts: Any, array: Any) -> None:
        """Enqueue splitting each integer of `array` into its upper and lower bits, stored in `parts`.

        The halves can be summed over ranks without overflow.
        """
        with self.made_current():
            split(parts, array, on=self._kernels)

    def join(self, out: Any, parts: Any, size: int) -> None:
        """Enqueue computing the exact integer mean over `size` ranks into `out`.

        `parts` holds the upper and lower bits of each integer, as written by `split` and then summed over the ranks.
        """
        with self.made_current():
            join(out, parts, size, on=self._kernels)

    def _address(self, name: str, array: Any) -> int:
        """Return the address of a contiguous device array or pinned host array, or raise `ValueError`."""
        if not array.flags.c_contiguous:
            raise ValueError(f"{name} of shape {array.shape} is not contiguous; streams need contiguous arrays")
        if not isinstance(array, np.ndarray):
            return int(array.data.ptr)
        address = int(array.__array_interface__["data"][0])
        if array.nbytes and not isinstance(_owner_of(array), self._cupy.cuda.PinnedMemoryPointer):
            with self._device:
                memory_type = self._runtime.pointerGetAttributes(address).type
            if memory_type != self._runtime.memoryTypeHost:
                raise ValueError(f"{name} is in host memory that is not page-locked; allocate it with pinned()")
        return address


def _owner_of(array: Any) -> object:
    """Return the object that owns the memory of a host array. Its type can save a query to the driver."""
    while isinstance(array, np.ndarray):
        array = array.base
    return array.obj if isinstance(array, memoryview) else array
