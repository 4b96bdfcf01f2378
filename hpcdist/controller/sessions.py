"""The controller's side of the clients in other processes: one session, with a thread of its own, per connection."""

from __future__ import annotations

import logging
import select
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from numpy.typing import NDArray

from hpcdist.controller.channel import Channel
from hpcdist.controller.client import Client, ShardedArray
from hpcdist.controller.dispatch import LONGEST_PAUSE, MAX_POLL_INTERVAL, Dispatcher
from hpcdist.controller.runs import RegisteredProgram
from hpcdist.controller.trace import Program, Spec
from hpcdist.device.accelerator import use_rank_gpu
from hpcdist.errors import ArgumentError, HostError
from hpcdist.util.listener import Connection

logger = logging.getLogger(__name__)

TIDY_INTERVAL = 0.1  # seconds between checks for clients that have gone and for arrays to free
EXPECTED = (ArgumentError, HostError, MemoryError)  # errors of a request that are the client's to handle


class Refusal:
    """Stands in for an array whose creation failed, so that the error is raised when the client uses the array."""

    def __init__(self, error: Exception) -> None:
        self.kind, self.text, self.is_reported = type(error), str(error), False  # its traceback would keep arrays alive

    def error(self) -> Exception:
        """Return the exception, and record that the client has seen it."""
        self.is_reported = True
        return self.kind(self.text)


class Session:
    """Serves the requests of one client process; see `channel`. A request is handled by the method `_on_NAME`."""

    def __init__(self, dispatcher: Dispatcher, channel: Channel) -> None:
        self._dispatcher, self.channel = dispatcher, channel
        self.client, self.name, self.cancelled = Client(dispatcher), "", False
        self._arrays: dict[int, ShardedArray | Refusal] = {}
        self._programs: dict[int, RegisteredProgram] = {}
        self._call_sites: dict[int, str] = {}
        self._unseen: list[Refusal] = []
        self._resumed = 0  # the number of the last interrupt whose `resume` request has been handled

    def serve(self) -> None:
        """Handle requests until the connection ends, then cancel the client's work and free all that it held."""
        try:
            with suppress(OSError):
                while not self.cancelled:
                    self._handle(*self.channel.receive())
        finally:
            self.cancel()
            self._free()

    def cancel(self) -> None:
        """Stop the client's unfinished work, which also wakes the session's thread. Any thread may call this."""
        self.cancelled = True
        self.channel.disconnect()
        self.client.account.interrupted = True
        self.client.cancel()

    def interrupt(self, number: int) -> None:
        """Cancel the client's unfinished runs, and fail its waits and calls up to the request `resume` with `number`.

        Another thread calls this, because the session's own may be blocked, with a backlog of requests.
        """
        with self._dispatcher.lock:
            if number > self._resumed:
                self.client.account.interrupted = True
                self._dispatcher.cancel(self.client.account)

    def _free(self) -> list[HostError]:
        """Free everything that the client holds, and return the failures that it has not seen."""
        self.client.close()
        self._arrays.clear()
        self._programs.clear()
        return [each.error() for each in self._dispatcher.take_failures(self.client.account) if not each.is_reported]

    def _handle(self, name: str, reply: int, dropped: Sequence[int], *arguments: Any) -> None:
        for number in dropped:
            self._arrays.pop(number, None)
        result = error = None
        try:
            result = getattr(self, f"_on_{name}")(*arguments)
        except EXPECTED as raised:
            error = Refusal(raised).error()
        except Exception as raised:  # one client's request must not end the controller
            logger.exception("hpcdist: the request %r of %s failed", name, self.name)
            if not reply:
                raise ConnectionAbortedError from None
            error = RuntimeError(f"the controller failed to handle the request {name!r}: {raised!r}")
        if reply:
            self.channel.send((reply, result, error))

    def _array(self, number: int) -> ShardedArray:
        if isinstance(found := self._arrays[number], Refusal):
            raise found.error()
        return found

    def _create(self, numbers: Sequence[int], create: Callable[[], Sequence[ShardedArray]]) -> None:
        try:
            self._arrays |= zip(numbers, create(), strict=True)
        except EXPECTED as error:
            self._unseen = [*(each for each in self._unseen if not each.is_reported), Refusal(error)]
            self._arrays |= dict.fromkeys(numbers, self._unseen[-1])
            self._unseen[-1].is_reported = self.client.account.interrupted

    def _on_open(self, weight: float, name: str) -> int:
        self.client, self.name = Client(self._dispatcher, weight), name
        return self.client.account.number

    def _on_resume(self, number: int) -> None:
        with self._dispatcher.lock:
            self._resumed, self.client.account.interrupted = number, self.cancelled

    def _on_nothing(self) -> None:
        """Do nothing: the request only carries dropped arrays."""

    def _on_close(self) -> None:
        if errors := [*self._free(), *(each.error() for each in self._unseen if not each.is_reported)]:
            raise errors[0]

    def _on_islands(self) -> object:
        return self.client.islands()

    def _on_drain(self, island: int) -> None:
        pool = ThreadPoolExecutor(1, initializer=use_rank_gpu)  # an interrupt must not leave the island half drained
        drained = pool.submit(self.client.drain, island)
        pool.shutdown(wait=False)
        self._dispatcher.wait(drained.done, self.client.account)
        drained.result()

    def _on_allocate(self, *arguments: Any) -> object:
        return self.client.allocate(*arguments)

    def _on_release(self, devices: Any) -> None:
        self.client.release(devices)

    def _on_timeline(self) -> object:
        return self.client.timeline()

    def _on_spec(self, number: int) -> Spec:
        return self._array(number).spec

    def _on_wait(self, number: int) -> None:
        self._array(number).wait()

    def _on_get(self, number: int) -> NDArray:
        return self._array(number).get()

    def _on_put(self, number: int, array: NDArray, spec: Spec) -> None:
        self._create([number], lambda: [self.client.put(array, spec)])

    def _on_register(self, number: int, program: Program) -> None:
        self._programs[number] = self.client.register(program)

    def _on_call_site(self, number: int, text: str) -> None:
        self._call_sites[number] = text

    def _on_call(self, program: int, site: int, arguments: Sequence[int], results: Sequence[int]) -> None:
        arrays: list[Any] = [self._arrays[number] for number in arguments]
        if refusal := next((each for each in arrays if isinstance(each, Refusal)), None):
            self._arrays |= dict.fromkeys(results, refusal)
        else:
            self._create(results, lambda: self.client.submit(self._programs[program], arrays, [self._call_sites[site]]))


class Sessions:
    """All sessions, and a thread that keeps the hosts supplied with work and notices clients that have gone."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher, self._lock = dispatcher, threading.Lock()
        self._sessions: dict[Session, threading.Thread] = {}
        self._watcher = threading.Thread(target=self._watch, name="hpcdist sessions", daemon=True)
        self._closed = False

    def start(self) -> None:
        """Start the thread, unless it is running."""
        with self._lock:
            if not self._watcher.ident and not self._closed:
                self._watcher.start()

    def serve(self, connection: Connection) -> None:
        """Serve an authenticated connection in the calling thread, until it ends."""
        self.start()
        session = Session(self._dispatcher, Channel(connection))
        with self._lock:
            if accepted := not self._closed:
                self._sessions[session] = threading.current_thread()
        try:
            if accepted:
                session.serve()
        finally:
            with self._lock:
                self._sessions.pop(session, None)
                session.channel.close()

    def status(self) -> list[dict[str, Any]]:
        """Return the name and the weight of each client."""
        with self._lock:
            return [{"name": each.name, "weight": each.client.account.weight} for each in self._sessions if each.name]

    def find(self, client: int) -> Session | None:
        """Return the session of the client with the given number, or None if it has ended."""
        with self._lock:
            return next((each for each in self._sessions if each.client.account.number == client), None)

    def _watch(self) -> None:
        dispatcher, tidied = self._dispatcher, 0.0
        while not self._closed:
            if dispatcher.has_waiters:  # they poll
                time.sleep(LONGEST_PAUSE)
            else:
                use_rank_gpu()
                with dispatcher.lock:
                    dispatcher.poll()
                    must_poll = dispatcher.open and not dispatcher.links.wakes
                    interval = (dispatcher.slack() or MAX_POLL_INTERVAL) if must_poll else LONGEST_PAUSE
                dispatcher.links.pause(interval)
            if time.monotonic() - tidied > TIDY_INTERVAL:
                tidied = time.monotonic()
                for session in self._hung_up():
                    session.cancel()
                dispatcher.tidy()

    def _hung_up(self) -> list[Session]:
        """Return the sessions whose client has gone. Their threads may be blocked, or have a backlog of requests."""
        with self._lock:
            by_descriptor, poll = {each.channel.fileno(): each for each in self._sessions}, select.poll()
            for descriptor in by_descriptor:
                poll.register(descriptor, select.POLLRDHUP)
            return [session for descriptor, _ in poll.poll(0) if not (session := by_descriptor[descriptor]).cancelled]

    def close(self) -> None:
        """Disconnect all clients, cancel their work, and wait until their resources are freed."""
        with self._lock:
            self._closed, sessions = True, dict(self._sessions)
        for session in sessions:
            session.cancel()
        for thread in (*sessions.values(), self._watcher):
            if thread.ident:
                thread.join()
