"""Run blocking calls in threads, and stop waiting for them at a deadline."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from typing import TypeVar

Item = TypeVar("Item", bound=Hashable)
Result = TypeVar("Result")


def map_within(
    function: Callable[[Item], Result], items: Sequence[Item], seconds: float, threads: int
) -> dict[Item, Result]:
    """Call `function` on each item, in up to `threads` threads, and return the results that exist after `seconds`.

    Calls that are still running continue in daemon threads. A `ThreadPoolExecutor` would wait for them at exit.
    """
    waiting, deadline = deque(items), time.monotonic() + seconds
    results: dict[Item, Result] = {}

    def work() -> None:
        while time.monotonic() < deadline:
            try:
                item = waiting.popleft()
            except IndexError:
                return
            results[item] = function(item)

    workers = [threading.Thread(target=work, daemon=True) for _ in range(min(threads, len(items)))]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join(max(0.0, deadline - time.monotonic()))
    return results.copy()
