"""Streams of the simulated device. Each has a thread that runs submitted work in order, after random delays."""

from __future__ import annotations

import os
import random
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from queue import SimpleQueue
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from guarded.memory import reach, write
from hpcdist.kernels.average import averaged, joined, split_up
from hpcdist.kernels.combine import MOST, combined
from hpcdist.kernels.reduce import binary

_RANK_NAMES = ("OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMIX_RANK", "SLURM_PROCID")


class DeviceFault(RuntimeError):
    """Device work has failed. Its stream, and any stream that waits for it, runs no further work."""


class _Worker:
    """The state of a stream's thread. It has no reference to the stream, so the thread exits when that is collected."""

    def __init__(self, seed: str) -> None:
        self.queue: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self.fault: Exception | None = None
        self._random = random.Random(seed)

    def pause(self) -> None:
        """Sleep for a random time: half of the time not at all, otherwise up to 200 us, and rarely 5 ms."""
        luck = self._random.random()
        if luck > 0.5:
            time.sleep(0.005 if luck > 0.99 else (luck - 0.5) * 4e-4)

    def attempt(self, work: Callable[[], None]) -> None:
        """Run the work after a random delay, unless earlier work has failed."""
        if self.fault is not None:
            return
        self.pause()
        try:
            work()
        except Exception as error:
            self.fault = error

    def serve(self) -> None:
        """Run queued jobs until None is received."""
        np.seterr(all="ignore")  # affects this thread only; devices raise no floating-point warnings
        while (job := self.queue.get()) is not None:
            job()
            del job  # release the arrays that the job keeps alive


class Event:
    """A point in a stream."""

    def __init__(self) -> None:
        self.reached = threading.Event()
        self.fault: Exception | None = None

    def done(self) -> bool:
        """Return whether the event has completed. Raise DeviceFault if earlier work failed."""
        if not self.reached.is_set():
            time.sleep(0)  # yield, so that a polling loop does not starve the stream threads
            return False
        self._raise_fault()
        return True

    def wait(self) -> None:
        """Block until the event has completed. Raise DeviceFault if earlier work failed."""
        self.reached.wait()
        self._raise_fault()

    def _raise_fault(self) -> None:
        if self.fault is not None:
            raise DeviceFault(f"device work failed: {type(self.fault).__name__}: {self.fault}") from self.fault


class Stream:
    """A queue of work that runs asynchronously, in submission order."""

    _numbers = count()

    def __init__(self) -> None:
        rank = next((os.environ[name] for name in _RANK_NAMES if name in os.environ), "0")
        self._worker = _Worker(f"{os.environ.get('GUARDED_SEED', '0')}/{rank}/{next(self._numbers)}")
        threading.Thread(target=self._worker.serve, daemon=True).start()
        weakref.finalize(self, self._worker.queue.put, None).atexit = False

    def submit(self, work: Callable[[], None]) -> None:
        """Enqueue a function."""
        worker = self._worker
        worker.queue.put(lambda: worker.attempt(work))

    def write(self, target: NDArray, values: Callable[[], Any], keep: Any = None) -> None:
        """Enqueue a write of `values()` to device-accessible memory. `keep` stays alive until it has run."""
        pause = self._worker.pause
        self.submit(lambda keep=keep: write(target, values(), pause))

    def record(self) -> Event:
        """Return an event that completes after all work submitted so far."""
        event, worker = Event(), self._worker

        def reach_it() -> None:
            event.fault = worker.fault
            event.reached.set()

        worker.queue.put(reach_it)
        return event

    def follow(self, event: Event) -> None:
        """Make all work submitted from now on wait for the event."""
        worker = self._worker

        def wait() -> None:
            event.reached.wait()
            worker.fault = worker.fault or event.fault

        worker.queue.put(wait)

    def copy(self, target: Any, source: Any) -> None:
        """Copy bytes between arrays of equal nbytes, each in device memory or page-locked host memory."""
        to, values = reach(target).view(np.uint8), reach(source).view(np.uint8)
        if to.size != values.size:
            raise ValueError(f"{values.size} bytes cannot be copied to {to.size}")
        self.write(to, values.copy)

    def combine(self, op: str, targets: Sequence[Any], sources: Sequence[Any]) -> None:
        """Reduce `sources` from left to right and write the result to all `targets`."""
        places, rows = [_numbers(target) for target in targets], [_numbers(source) for source in sources]
        _check(op, places, rows)
        pause = self._worker.pause

        def work() -> None:
            result = combined("sum" if op == "avg" else op, rows)
            for place in places:
                write(place, result, pause)

        self.submit(work)

    def average(self, out: Any, total: Any, size: float) -> None:
        """Divide a floating-point sum by `size` and write the result to `out`."""
        place, values = _numbers(out), _numbers(total)
        self.write(place, lambda: averaged(values, size, place.dtype))

    def split(self, parts: Any, array: Any) -> None:
        """Split each integer into two parts, whose sums `join` turns into an average."""
        values = _numbers(array)
        self.write(_numbers(parts), lambda: split_up(values))

    def join(self, out: Any, parts: Any, size: int) -> None:
        """Compute the average of integers from the sums of their parts and write it to `out`."""
        values = _numbers(parts)
        self.write(_numbers(out), lambda: joined(values, size))


def _numbers(array: Any) -> NDArray:
    """Return the device's view of an array in its compute dtype: uint16 is read as bfloat16."""
    place = reach(array)
    return place.view(ml_dtypes.bfloat16) if place.dtype == np.uint16 else place


def _check(op: str, targets: list[NDArray], sources: list[NDArray]) -> None:
    """Raise ValueError for arguments that the real kernels reject, or accept with undefined results."""
    binary(op)
    if not (1 <= len(targets) <= MOST and 1 <= len(sources) <= MOST):
        raise ValueError(f"{len(sources)} sources and {len(targets)} targets; a kernel takes from 1 to {MOST} of both")
    kinds = {(array.dtype, array.size) for array in (*targets, *sources)}
    if len(kinds) != 1:
        raise ValueError(f"arrays of one type and size must be combined, not {kinds}")
    for index, target in enumerate(targets):
        if any(np.may_share_memory(target, other) for other in targets[:index]):
            raise ValueError("targets share memory")
        if any(_overlap(target, source) for source in sources):
            raise ValueError("a target and a source share memory, but are not the same")


def _overlap(one: NDArray, other: NDArray) -> bool:
    return np.may_share_memory(one, other) and one.ctypes.data != other.ctypes.data


class _Current(threading.local):
    """A per-thread stack of current streams, with the innermost last."""

    def __init__(self) -> None:
        self.streams: list[Stream] = []


_CURRENT = _Current()
_DEFAULT: list[Stream] = []


def current() -> Stream:
    """Return the stream of this thread's innermost `with stream()`, or the default stream."""
    if _CURRENT.streams:
        return _CURRENT.streams[-1]
    if not _DEFAULT:
        _DEFAULT.append(Stream())
    return _DEFAULT[0]


@contextmanager
def stream(chosen: Stream | None = None) -> Iterator[Stream]:
    """Make a stream, by default a new one, the current one of this thread."""
    _CURRENT.streams.append(chosen or Stream())
    try:
        yield _CURRENT.streams[-1]
    finally:
        _CURRENT.streams.pop()


def slow(stream: Stream, seconds: float) -> None:
    """Enqueue a kernel that takes `seconds` seconds."""
    stream.submit(lambda: time.sleep(seconds))
