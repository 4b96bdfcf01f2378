"""The end of a service: `hpcdist controller stop` gets its reply only when the service has ended, or cannot."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from hpcdist.controller.attach import STOP_LIMIT
from hpcdist.util.listener import Connection, write
from hpcdist.util.watchdog import WATCHDOG

logger = logging.getLogger(__name__)


class Shutdown:
    """Collects the stop requests to a service, and answers each with "" or with what went wrong.

    Args:
        stop: The event that ends the service, or None if the controller ends with its client program.
    """

    def __init__(self, stop: threading.Event | None) -> None:
        self._stop, self._lock = stop, threading.Lock()
        self._waiting: list[Connection] = []
        self._reply = None if stop else "this controller is not a service: it ends when its client program does."

    def request(self, connection: Connection) -> None:
        """Take over the connection of a stop request."""
        with self._lock:
            self._waiting.append(connection)
        if self._reply is not None:
            self.reply(self._reply)
        elif self._stop:
            self._stop.set()

    def reply(self, problem: str) -> None:
        """Answer the requests so far, and all later ones."""
        with self._lock:
            self._reply, waiting, self._waiting = problem, self._waiting, []
        for connection in waiting:
            with connection, suppress(OSError):  # the command was killed
                write(connection, problem)

    def abort(self, reason: str) -> None:
        """Report why the service cannot end in order, and abort its job."""
        problem = f"the service did not end in order, and its job was aborted: {reason}."
        logger.error("hpcdist: %s", problem)
        self.reply(problem)
        WATCHDOG.abort()

    @contextmanager
    def deadline(self) -> Iterator[None]:
        """Abort the job if the `with` block takes longer than `STOP_LIMIT`."""
        timer = threading.Timer(STOP_LIMIT, self.abort, [f"its islands had not exited after {STOP_LIMIT:g} s"])
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
