"""A thread for blocking calls that may never return."""

from __future__ import annotations

import atexit
from collections.abc import Callable
from concurrent.futures import Future, wait
from queue import SimpleQueue
from threading import Thread
from weakref import WeakSet

EXIT_PATIENCE = 5.0  # seconds

_OPEN: WeakSet[CallThread] = WeakSet()


class CallThread(Thread):
    """Makes calls in the order of their submission. Unlike a `ThreadPoolExecutor`, it lets the process exit in one."""

    def __init__(self, name: str) -> None:
        self._queue: SimpleQueue[tuple[Callable[[], object], Future[None]] | None] = SimpleQueue()
        super().__init__(name=name, daemon=True)
        self.start()
        _OPEN.add(self)

    def submit(self, call: Callable[[], object], outcome: Future[None]) -> None:
        """Queue `call`, which completes `outcome`. It is skipped if `outcome` is cancelled before it begins."""
        self._queue.put((call, outcome))

    def close(self) -> None:
        """Let the thread end after the queued calls."""
        _OPEN.discard(self)
        self._queue.put(None)

    def run(self) -> None:
        """See `Thread`."""
        while task := self._queue.get():
            _run(*task)
            del task  # keep no array alive while waiting


@atexit.register
def await_calls() -> None:
    """Give the calls of all threads a little time to end. One that is still in MPI can crash MPI_Finalize."""
    markers = []
    for thread in [*_OPEN]:
        if thread.is_alive():  # not in a forked child
            markers.append(marker := Future[None]())
            thread.submit(lambda: None, marker)
    wait(markers, EXIT_PATIENCE)


def _run(call: Callable[[], object], outcome: Future[None]) -> None:
    if not outcome.set_running_or_notify_cancel():
        return
    try:
        call()
    except BaseException as error:
        outcome.set_exception(error)
    else:
        outcome.set_result(None)
