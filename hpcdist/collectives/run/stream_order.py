"""Run a rank's calls on device memory in program order, on one stream. Codecs and graphs need that order."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial

import numpy as np
from numpy.typing import NDArray

from hpcdist.collectives.run.operations import Call
from hpcdist.device.accelerator import Accelerator, DeviceArray, Event, Stream, idle
from hpcdist.device.shared_streams import shared_streams
from hpcdist.schedule.order import ExecutorAction
from hpcdist.transport import PersistentRequest, PolledRequest


class DeviceRequest(PolledRequest):
    """A `PersistentRequest` that completes when the work that `stream` holds at its start has finished."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._event: Event

    def start(self) -> None:
        """Record an event on the stream."""
        self._event = self._stream.record()

    def test(self) -> bool:
        """Return whether the work has completed."""
        return self._event.done()

    def free(self) -> None:
        """Do nothing: the request holds no resources."""


class InputReady(DeviceRequest):
    """A `PersistentRequest` that completes when the caller's stream has finished with a collective's arrays.

    The host polls for that, because a shared stream that waited for a late gradient would hold up earlier buckets.

    Args:
        accelerator: The device.
        copied: The (target, source) of a copy to make then, for a collective that does not work in place, or None.
    """

    def __init__(self, accelerator: Accelerator, copied: tuple[DeviceArray, DeviceArray] | None = None) -> None:
        super().__init__(shared_streams(accelerator).compute)
        self._accelerator = accelerator
        self._copied = copied
        self._is_copying = False

    def start(self) -> None:
        """Record an event on the calling thread's current stream."""
        self._event = self._accelerator.current().record()
        self._is_copying = False

    def test(self) -> bool:
        """Return whether any stream, or MPI, may use the arrays."""
        if self._copied and not self._is_copying:
            if not self._event.done():
                return False
            self._stream.copy(*self._copied)
            self._event = self._stream.record()
            self._is_copying = True
        return self._event.done()

    def free(self) -> None:
        """Drop the references to the arrays."""
        self._copied = None


_PREPARED: set[tuple[str, str, np.dtype, bool]] = set()  # the device identity and the other arguments of `prepare`


def prepare(accelerator: Accelerator, op: str, dtype: np.dtype, many: bool = False) -> None:
    """Launch the GPU kernels for `op` and `dtype` once, so that they compile, or fail, before the first collective.

    `many` adds the kernel that reduces more than two arrays.
    """
    if (accelerator.identity, op, dtype, many) in _PREPARED:
        return
    first = idle(accelerator, 1, dtype)
    second = idle(accelerator, 1, dtype)
    stream = shared_streams(accelerator).compute
    stream.combine(op, [first], [first, second])
    if many:
        stream.combine(op, [first, second], [first, second])
    if op == "avg":
        stream.average(first, first, 2)
    stream.record().wait()
    _PREPARED.add((accelerator.identity, op, dtype, many))


def device_work(stream: Stream, call: Call) -> Callable[[], None]:
    """Return a function that enqueues the reduction, division or copy of `call` on `stream`."""
    if call.op:
        combine = partial(stream.combine, call.op, call.targets, call.sources)
        options = call.factors, call.divisor, call.most_blocks
        return combine if options == ((), 1, 0) else partial(combine, *options)  # only CUDA's streams get any
    (target,) = call.targets
    if call.divisor != 1:
        return partial(stream.average, target, target, call.divisor)
    return partial(stream.copy, target, *call.sources)


def on_stream(stream: Stream, calls: Iterable[Call]) -> list[Call]:
    """Return `calls` with their local work enqueued on `stream`, followed by a wait for that work."""
    stream_calls = []
    for call in calls:
        if call.targets:
            stream_calls.append(replace(call, function=device_work(stream, call)))
        else:
            stream_calls.append(call)
    return stream_calls + start_and_wait(DeviceRequest(stream))


def start_and_wait(request: PersistentRequest) -> list[Call]:
    """Return the calls that start `request` and wait for it."""
    return [Call(ExecutorAction.START, request=request), Call(ExecutorAction.WAIT, request=request)]


class StagedSend:
    """A send of device `memory`. `request` sends the pinned array `staging`, after `stream` has filled it."""

    def __init__(self, request: PersistentRequest, stream: Stream, memory: DeviceArray, staging: NDArray) -> None:
        self._request = request
        self._stream = stream
        self._memory = memory
        self._staging = staging
        self.test = request.test
        self.wait = request.wait
        self.free = request.free

    def start(self) -> None:
        """Wait for the stream's work and the copy, and start the message."""
        self._stream.copy(self._staging, self._memory)
        self._stream.record().wait()
        self._request.start()


class StagedReceive:
    """A receive into device `memory`. `request` fills the pinned array `staging`, which `stream` then copies."""

    def __init__(self, request: PersistentRequest, stream: Stream, memory: DeviceArray, staging: NDArray) -> None:
        self._request = request
        self._copy = partial(stream.copy, memory, staging)
        self.start = request.start
        self.free = request.free

    def test(self) -> bool:
        """Return whether the message has arrived, and if so enqueue the copy."""
        if not self._request.test():
            return False
        self._copy()
        return True

    def wait(self) -> None:
        """Block until the message has arrived, and enqueue the copy."""
        self._request.wait()
        self._copy()
