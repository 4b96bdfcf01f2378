"""Run a rank's calls on device memory in program order, on one stream. Codecs and graphs need that order."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial

from numpy.typing import NDArray

from hpcdist.device.accelerator import DeviceArray, Event, Stream
from hpcdist.executor.calls import Call
from hpcdist.schedule.order import ExecutorAction
from hpcdist.transport import Request


class DeviceRequest:
    """A `Request` that enqueues device work and completes when the event recorded after that work does."""

    def __init__(self, submit: Callable[[], Event], poll: Callable[[], object] = lambda: None) -> None:
        """`submit` enqueues the work. `wait` calls `poll` repeatedly, which may drive MPI progress."""
        self._submit, self._poll = submit, poll
        self._event: Event

    def start(self) -> None:
        """Enqueue this request's GPU work."""
        self._event = self._submit()

    def test(self) -> bool:
        """Return whether this request's GPU work has completed."""
        return self._event.done()

    def wait(self) -> None:
        """Poll until this request's GPU work completes, yielding the CPU between polls."""
        while not self._event.done():
            self._poll()
            os.sched_yield()

    def waits_for(self) -> str:
        """Describe the wait for watchdog reports: this request depends only on the local device."""
        return "its own device"

    def free(self) -> None:
        """Do nothing: the request holds no resources."""


def device_work(stream: Stream, call: Call) -> Callable[[], None]:
    """Return a function that enqueues the reduction, division or copy of `call` on `stream`."""
    if call.op:
        return partial(stream.combine, call.op, call.targets, call.sources)
    (target,) = call.targets
    if call.divisor != 1:
        return partial(stream.average, target, target, call.divisor)
    return partial(stream.copy, target, *call.sources)


def on_stream(stream: Stream, calls: Iterable[Call]) -> list[Call]:
    """Return `calls` with their local work enqueued on `stream`, followed by a wait for that work."""
    work = (replace(call, function=device_work(stream, call)) if call.targets else call for call in calls)
    end = DeviceRequest(stream.record)
    return [*work, Call(ExecutorAction.START, request=end), Call(ExecutorAction.WAIT, request=end)]


class StagedSend:
    """A send of device `memory`. `request` sends the pinned array `staging`, after `stream` has filled it."""

    def __init__(self, request: Request, stream: Stream, memory: DeviceArray, staging: NDArray) -> None:
        self._request, self._stream, self._arrays = request, stream, (staging, memory)
        self.test, self.wait, self.free = request.test, request.wait, request.free

    def start(self) -> None:
        """Wait for the stream's work and the copy, and start the message."""
        self._stream.copy(*self._arrays)
        self._stream.record().wait()
        self._request.start()


class StagedReceive:
    """A receive into device `memory`. `request` fills the pinned array `staging`, which `stream` then copies."""

    def __init__(self, request: Request, stream: Stream, memory: DeviceArray, staging: NDArray) -> None:
        self._request, self._copy = request, partial(stream.copy, memory, staging)
        self.start, self.free = request.start, request.free

    def test(self) -> bool:
        """Return whether the message has arrived, and if so enqueue the copy."""
        if has_arrived := self._request.test():
            self._copy()
        return has_arrived

    def wait(self) -> None:
        """Block until the message has arrived, and enqueue the copy."""
        self._request.wait()
        self._copy()
