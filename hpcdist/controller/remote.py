"""A client in a process of its own, which uses the hosts of a running controller. It needs no MPI."""

from __future__ import annotations

import atexit
import logging
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

from hpcdist.controller import channel, shipping
from hpcdist.controller.api import ArrayFuture, BaseClient
from hpcdist.controller.attach import CONNECT, FUNCTIONS, INTERRUPT, OPENED, PAUSE, STATUS, reach, read_address
from hpcdist.controller.call_sites import Line, formatted, stack
from hpcdist.controller.channel import Channel
from hpcdist.controller.resources import Island, Slice
from hpcdist.controller.trace import Program, Spec
from hpcdist.errors import ArgumentError, LaunchError
from hpcdist.timeline.chrome import Event
from hpcdist.util import listener, watchdog

logger = logging.getLogger(__name__)

WINDOW = 64  # calls after which the client waits until the controller has taken the previous `WINDOW`
DROP_INTERVAL = 0.2  # seconds after which an idle client reports the arrays that it has dropped
_CONNECTED: set[RemoteClient] = set()


def connect(
    file: str | os.PathLike[str] | None = None, weight: float = 1.0, islands: int = 1, timeout: float = 60.0
) -> RemoteClient:
    """Connect to a running controller, such as the service of `hpcdist controller start`, as one of its clients.

    The client does not wait for `scatter`, `replicate` or calls, so their errors appear when you use the array, or at
    `close`. Clients cannot use each other's arrays. A client gets its whole share of an island only while it has runs
    queued, so submit ahead. Running functions are never preempted.

    Functions and their global variables are sent with cloudpickle. Each call hashes the arrays among those variables,
    so pass large data with `scatter` or `replicate`. The client misses changes to the state of random generators.

    A call runs what you last defined or reloaded, and submitted calls keep the old definitions; `definitions` lists the
    changes that the client misses. Your own modules are sent too, even if a function imports them in its body. Restart
    the islands after you change an installed package.

    Ctrl-C while waiting cancels all of the client's unfinished runs, as does its death. Finished arrays remain usable
    after Ctrl-C. Hosts and waiting clients report a hanging function after `HPCDIST_TIMEOUT` seconds. A function inside
    compiled code cannot be interrupted; `interrupter` says what happens then.

    Args:
        file: The controller's rendezvous file. Default: $HPCDIST_CONTROLLER, or else controller.json.
        weight: The client's relative share of each island's time, or its priority under the "priority" policy.
        islands: Wait until the controller has at least this many islands.
        timeout: Seconds to wait for the controller and the islands.

    Returns:
        The client. Its arrays and devices are freed when it is closed or its process ends.

    Raises:
        LaunchError: The controller or the islands did not appear in time, or the file is not private to this user.
        ArgumentError: `weight` is not positive.

    Example:
        with controller.connect() as client:
            devices = client.allocate(2)
            print(double.on(devices)(client.scatter([1, 2], devices)).get())
    """
    path = Path(file or os.environ.get(OPENED, "controller.json")).absolute()
    deadline = time.monotonic() + timeout
    while True:
        address, status = reach(path, STATUS, max(0.0, deadline - time.monotonic()))
        if (found := len(status["islands"])) >= islands:
            break
        if time.monotonic() > deadline:
            raise LaunchError(
                f"the controller has {found} islands after {timeout:g} s, but the client needs {islands}; start each "
                f"with: hpcdist controller attach --file {path}"
            )
        time.sleep(PAUSE)
    if status.get("protocol") != channel.VERSION:
        raise LaunchError("the controller runs another version of hpcdist; use the same one in all processes.")
    try:
        connection = listener.connect(address.contact, bytes.fromhex(address.secret), {"question": CONNECT})
    except OSError as error:
        raise LaunchError(f"cannot connect to the controller of {path}: {error}") from None
    return RemoteClient(Channel(connection), path, weight)


class RemoteArray(ArrayFuture):
    """Handle to an array of a `RemoteClient`; see `ArrayFuture`."""

    client: RemoteClient

    def __init__(self, client: RemoteClient, number: int, spec: Spec | None) -> None:
        self.client = client
        self.number = number
        self._spec = spec

    @property
    def spec(self) -> Spec:
        """The array's distribution over devices, row shape and dtype; see `ArrayFuture.spec`."""
        self._spec = self._spec or self.client._ask("spec", self.number)
        return self._spec

    def __reduce__(self) -> Any:
        raise TypeError("an array handle is valid only in its client; pass the array as an argument instead")

    def __del__(self) -> None:
        self.client._dropped.append(self.number)


class RemoteClient(BaseClient[RemoteArray]):
    """A client of a controller in another process. `connect` creates it, and it has the methods of `Client`.

    `scatter`, `replicate` and calls do not wait for the controller. Their errors, such as a `MemoryError`, are raised
    when an array that depends on them is used, or else by `close`. If the controller ends, all methods raise a
    `ConnectionResetError`. Threads may share a client, but its requests are served one after another.

    Ctrl-C in a call that waits for the controller cancels the client's unfinished runs. Their results raise a
    `HostError`; the client and its other arrays remain usable.

    Attributes:
        channel: The connection, which counts the messages and bytes that this client has sent.
    """

    def __init__(self, connection: Channel, file: Path, weight: float) -> None:
        super().__init__()
        self.channel = connection
        self._file = file
        self._address = read_address(file)
        self._number = -1
        self._patience = min(watchdog.timeout(), threading.TIMEOUT_MAX)
        self._sending = threading.RLock()
        self._replies: dict[int, Future[Any]] = {}
        self._numbers = count(1)  # of requests, arrays, programs and call sites
        self._dropped: deque[int] = deque()  # finalizers append to it at any time, from any thread
        self._sites: dict[tuple[Line, ...], int] = {}
        self._unconfirmed = 0
        self._confirmation: Future[Any] | None = None
        self._ended = False
        _CONNECTED.add(self)
        self._reader = threading.Thread(target=self._read, name="hpcdist client", daemon=True)
        self._reader.start()
        try:
            self._number = self._ask(
                "open", weight, f"{Path(sys.argv[0]).name or 'python'}, process {os.getpid()} on {os.uname()[1]}"
            )
        except BaseException:
            self.disconnect()
            raise

    # --- the connection ---

    def _send_request(self, name: str, *arguments: Any, reply: int = 0) -> None:
        with self._sending:
            dropped = [self._dropped.popleft() for _ in range(len(self._dropped))]
            try:
                self.channel.send((name, reply, dropped, *arguments))
            except OSError:
                raise self._lost() from None
            except KeyboardInterrupt as interrupt:
                self._cancel(interrupt)
                raise

    def _request(self, name: str, *arguments: Any) -> Future[Any]:
        reply = Future[Any]()
        number = next(self._numbers)
        self._replies[number] = reply
        if self._ended:  # the reader has already failed the other replies
            raise self._lost()
        self._send_request(name, *arguments, reply=number)
        return reply

    def _ask(self, name: str, *arguments: Any) -> Any:
        self._check_open()
        return self._await(self._request(name, *arguments))

    def _await(self, reply: Future[Any]) -> Any:
        """Return the result of a request. Report what delays it after HPCDIST_TIMEOUT, and at each doubling."""
        waited = 0.0
        try:
            while True:
                try:
                    return reply.result(waited or self._patience)
                except TimeoutError:
                    waited += waited or self._patience
                    if functions := self._ask_aside(FUNCTIONS):
                        logger.warning("hpcdist: still waiting after %.0f s: %s", waited, "; ".join(functions))
        except KeyboardInterrupt as interrupt:
            self._cancel(interrupt)
            raise

    def _ask_aside(self, question: str, **about: Any) -> list[str]:
        """Send a request on a new connection, where it overtakes the others. Return the lines of the reply."""
        try:
            return self._address.ask(question, client=self._number, **about)
        except OSError as error:
            return [f"the controller does not answer: {error}"]

    def _cancel(self, interrupt: KeyboardInterrupt) -> None:
        """Cancel this client's unfinished runs and requests, and note on `interrupt` where the hosts were."""
        number = next(self._numbers)
        try:
            if functions := self._ask_aside(INTERRUPT, number=number):
                interrupt.add_note(f"hpcdist: cancelling this client's unfinished runs; {'; '.join(functions)}")
        finally:
            with self._sending, suppress(OSError):
                self.channel.send(("resume", 0, (), number))

    def _lost(self) -> ConnectionResetError:
        return ConnectionResetError(f"the connection to the controller of {self._file} has ended; its arrays are gone.")

    def _read(self) -> None:
        """Deliver the controller's replies, and report dropped arrays while the client is idle."""
        try:
            while True:
                if self.channel.poll(DROP_INTERVAL):
                    self._deliver(*self.channel.receive())
                elif self._dropped and not self._replies and self._sending.acquire(blocking=False):
                    try:
                        self._send_request("nothing")
                    finally:
                        self._sending.release()
        except OSError:
            pass
        finally:
            self._ended = True
            while self._replies:
                self._replies.popitem()[1].set_exception(self._lost())

    def _deliver(self, number: int, result: Any, error: BaseException | None) -> None:
        reply = self._replies.pop(number)
        if error:
            reply.set_exception(error)
        else:
            reply.set_result(result)

    def close(self) -> None:
        """Wait for this client's work to finish, then free its arrays, programs and virtual devices.

        Raises:
            HostError: A function failed, and the client has not seen the error.
            MemoryError: An array or a run was refused, and the client has not seen the error.
        """
        if self._closed:
            return
        try:
            self._ask("close")
        finally:
            self.disconnect()

    def disconnect(self) -> None:
        """Cancel this client's unfinished work, and free its arrays, programs and virtual devices without waiting."""
        self._closed = True
        _CONNECTED.discard(self)
        self.channel.disconnect()
        self._reader.join()
        self.channel.close()

    def __exit__(self, *exception: object) -> None:
        if any(exception):
            self.disconnect()
        else:
            self.close()

    def new_client(self, weight: float = 1.0) -> RemoteClient:
        """Connect another client to the same controller. The two cannot use each other's arrays."""
        return connect(self._file, weight, islands=0, timeout=0)

    # --- requests ---

    def islands(self) -> list[Island]:
        """Return the islands that currently have at least one host."""
        return self._ask("islands")

    def drain(self, island: int) -> None:
        """Remove an island without interrupting running programs; see `Client.drain`."""
        self._ask("drain", island)

    def allocate(self, shape: int | Sequence[int], island: int | None = None, device: str | None = None) -> Slice:
        """Allocate a slice of virtual devices; see `Client.allocate`."""
        return self._ask("allocate", shape, island, device)

    def release(self, devices: Slice) -> None:
        """Release a slice that this client has allocated; see `Client.release`."""
        self._ask("release", devices)

    def timeline(self) -> list[Event]:
        """Collect the recent function calls of all clients from all hosts; see `Client.timeline`."""
        return self._ask("timeline")

    def wait(self, array: RemoteArray) -> None:
        """Block until an array is computed; see `ArrayFuture.wait`."""
        self._ask("wait", self._number_of(array))

    def get(self, array: RemoteArray) -> NDArray:
        """Fetch an array from the hosts as a NumPy array; see `ArrayFuture.get`."""
        return self._ask("get", self._number_of(array))

    def put(self, array: NDArray, spec: Spec) -> RemoteArray:
        """Send an array to the devices and in the layout that `spec` gives."""
        self._check_open()
        if array.dtype.hasobject:
            raise ArgumentError("an array of Python objects cannot be sent to the hosts; use a numeric dtype.")
        made = RemoteArray(self, next(self._numbers), spec)  # first, so that an interrupted request frees it too
        self._send_request("put", made.number, array, spec)
        return made

    def _number_of(self, array: RemoteArray) -> int:
        if array.client is not self:
            raise ArgumentError("the array belongs to another client; fetch it there with get(), and send it again.")
        return array.number

    def _register(self, program: Program) -> tuple[int, Sequence[Spec | None]]:
        number = next(self._numbers)
        self._ask("register", number, shipping.packed(program, same_script=False))
        return number, program.specs if program.sized else [None] * len(program.specs)

    def _submit(self, registered: tuple[int, Sequence[Spec | None]], arrays: list[RemoteArray]) -> list[RemoteArray]:
        program, specs = registered
        lines = tuple(stack(until=BaseClient.run))
        arguments = [self._number_of(each) for each in arrays]
        numbers = [next(self._numbers) for _ in specs]
        results = [RemoteArray(self, number, spec) for number, spec in zip(numbers, specs, strict=True)]
        with self._sending:
            if lines not in self._sites:
                site = next(self._numbers)
                self._send_request("call_site", site, formatted(lines))
                self._sites[lines] = site
            self._unconfirmed += 1
            if self._unconfirmed < WINDOW:
                self._send_request("call", program, self._sites[lines], arguments, numbers)
            else:
                if self._confirmation:
                    self._await(self._confirmation)
                self._confirmation = self._request("call", program, self._sites[lines], arguments, numbers)
                self._unconfirmed = 0
        return results


@atexit.register
def _close_all() -> None:
    """Let the work of clients that were never closed finish, unless the script ends with an exception."""
    for client in [*_CONNECTED]:
        client.__exit__(client._ended or getattr(sys, "last_value", None))


def _forget_all() -> None:
    """Close a forked child's copies of the connections, which would keep them open after the client has died."""
    while _CONNECTED:
        client = _CONNECTED.pop()
        client._closed = True
        client.channel.close()


os.register_at_fork(after_in_child=_forget_all)
