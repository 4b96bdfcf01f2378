"""Record for how long a GPU is still running the program's kernels, which the host has only enqueued.

A thread polls an event for that, so the program waits for nothing that it would not wait for anyway.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future
from functools import cache, partial

from hpcdist.device.accelerator import Accelerator, use_rank_gpu
from hpcdist.util.backoff import SHORTEST_INTERVAL
from hpcdist.util.call_thread import CallThread
from hpcdist.util.recorder import INPUT_KERNELS, KERNELS, RECORDER, Kind


def record_input(device: Accelerator | None) -> None:
    """Record the work on the current stream, if there is a device, as what the next collective must wait for."""
    if device:
        record_kernels(device, INPUT_KERNELS)


def record_kernels(device: Accelerator, name: str = KERNELS) -> None:
    """Record a span that ends with the work on the current stream, unless that is idle or cannot tell."""
    stream = device.current()
    if not getattr(stream, "is_idle", lambda: True)():
        record_until(name, stream.record().done, partial(use_rank_gpu, device.number))


def record_until(name: str, is_done: Callable[[], bool], select_gpu: Callable[[], object]) -> None:
    """Record a span of computation until `is_done`. The thread that polls that calls `select_gpu` first."""
    event = RECORDER.begin_span(name, Kind.COMPUTE)

    def watch() -> None:
        try:
            select_gpu()
            while not (is_done() or _thread().is_abandoned):
                time.sleep(SHORTEST_INTERVAL)
        finally:
            RECORDER.spans.end(event)

    _thread().submit(watch, Future())


@cache
def _thread() -> CallThread:
    return CallThread("hpcdist kernel spans")
