"""A thread for blocking calls that may never return."""

from __future__ import annotations

import atexit
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from queue import SimpleQueue
from threading import Event, Thread
from time import perf_counter
from weakref import WeakSet

from hpcdist.util.backoff import GROWTH, NAP

EXIT_PATIENCE = 5.0  # seconds
GIVING_UP = 0.5  # seconds for an abandoned call to notice
LONGEST_SLEEP = 2e-3  # seconds between two polls

_OPEN: WeakSet[CallThread] = WeakSet()


class CallThread(Thread):
    """Makes calls in the order of their submission. Unlike a `ThreadPoolExecutor`, it lets the process exit in one.

    Attributes:
        is_abandoned: Whether its calls have outlasted the process's patience. A call that polls should then give up.
    """

    is_abandoned = False

    def __init__(self, name: str) -> None:
        self._queue: SimpleQueue[tuple[Callable[[], object], Future[None]] | None] = SimpleQueue()
        super().__init__(name=name, daemon=True)
        self.start()
        _OPEN.add(self)

    def submit(self, call: Callable[[], object], outcome: Future[None]) -> None:
        """Queue `call`, which completes `outcome`. It is skipped if `outcome` is cancelled before it begins."""
        self._queue.put((call, outcome))

    def drain(self) -> bool:
        """Give the queued calls a little time to end, and return whether they have."""
        return _drain([self], EXIT_PATIENCE)

    def poll(self, test: Callable[[], bool], is_awaited: Event) -> bool:
        """Sleep between polls. Return True once `test` does, or False once the program waits, and the call may block.

        Raises:
            RuntimeError: If the thread is abandoned.
        """
        began = perf_counter()
        while not test():
            if self.is_abandoned:
                raise RuntimeError("the other ranks have not joined this collective, and the program is ending")
            nap = max(NAP, GROWTH * (perf_counter() - began))
            if is_awaited.wait(min(nap, LONGEST_SLEEP)):
                return False
        return True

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
def await_calls(patience: float = EXIT_PATIENCE) -> bool:
    """Abandon the calls of all threads after `patience` seconds, and return whether they have ended."""
    return _drain([*_OPEN], patience)


def _drain(threads: Sequence[CallThread], patience: float) -> bool:
    markers = []
    for thread in threads:
        if thread.is_alive():  # not in a forked child
            markers.append(marker := Future[None]())
            thread.submit(lambda: None, marker)
    if not wait(markers, patience).not_done:
        return True
    for thread in threads:
        thread.is_abandoned = True
    return not wait(markers, GIVING_UP).not_done


def _run(call: Callable[[], object], outcome: Future[None]) -> None:
    if not outcome.set_running_or_notify_cancel():
        return
    try:
        call()
    except BaseException as error:
        outcome.set_exception(error)
    else:
        outcome.set_result(None)
