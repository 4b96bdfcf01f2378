"""A thread for blocking calls that may never return."""

from __future__ import annotations

import atexit
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from threading import Thread

EXIT_PATIENCE = 1.0  # seconds; a call that is about to end should not run into MPI_Finalize


class CallThread:
    """Makes calls in the order of their submission. Unlike a `ThreadPoolExecutor`, it lets the process exit in one."""

    def __init__(self, name: str) -> None:
        self._queue: SimpleQueue[tuple[Callable[[], object], Future[None]] | None] = SimpleQueue()
        self._thread = Thread(target=self._loop, name=name, daemon=True)
        self._thread.start()
        atexit.register(self._end)

    def submit(self, call: Callable[[], object], outcome: Future[None]) -> None:
        """Queue `call`, which completes `outcome`. It is skipped if `outcome` is cancelled before it begins."""
        self._queue.put((call, outcome))

    def close(self) -> None:
        """Let the thread end after the queued calls."""
        atexit.unregister(self._end)
        self._queue.put(None)

    def _loop(self) -> None:
        while task := self._queue.get():
            _run(*task)
            del task  # keep no array alive while waiting

    def _end(self) -> None:
        self._queue.put(None)
        self._thread.join(EXIT_PATIENCE)


def _run(call: Callable[[], object], outcome: Future[None]) -> None:
    if not outcome.set_running_or_notify_cancel():
        return
    try:
        call()
    except BaseException as error:
        outcome.set_exception(error)
    else:
        outcome.set_result(None)
