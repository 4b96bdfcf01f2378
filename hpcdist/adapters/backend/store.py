"""PyTorch's key-value store behind hpcdist's authenticated listener. Anyone who reaches a `TCPStore` can use that."""

from __future__ import annotations

import atexit
import os
import selectors
import socket
import threading
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from time import monotonic, sleep
from typing import Any

import torch.distributed as dist

from hpcdist.util.listener import Connection, Contact, JsonRequest, Listener, connect, keep_alive, read, write

BYTES_AS_TEXT = "latin-1"
LONGEST_PAUSE = 0.5  # seconds between the polls for a missing key


class StoreServer:
    """The keys of a job. One thread answers all ranks, and no request blocks it."""

    def __init__(self, secret: bytes, on_one_host: bool) -> None:
        self._values: dict[str, str] = {}
        self._connections: list[Connection] = []
        self._clients = selectors.EpollSelector()
        self._listener = Listener(secret, self._admit, on_one_host)
        self.contact = self._listener.contact
        atexit.register(self._close, os.getpid())
        threading.Thread(target=self._serve, name="hpcdist store", daemon=True).start()

    def _close(self, process: int) -> None:
        """Disconnect the ranks, which would otherwise wait for a reply while this one waits in MPI_Finalize."""
        if process == os.getpid():  # a forked child shares the sockets
            self._listener.close()
            for connection in [*self._connections]:
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)

    def _admit(self, _question: JsonRequest, connection: Connection) -> None:
        keep_alive(connection)
        self._connections.append(connection)
        self._clients.register(connection, selectors.EVENT_READ, connection)

    def _serve(self) -> None:
        while True:
            for client, _ in self._clients.select():
                try:
                    write(client.data, self._answer(read(client.data)))
                except (OSError, ValueError):  # the rank has left, or has added to a value that is no number
                    self._clients.unregister(client.data)
                    client.data.close()

    def _answer(self, request: list[Any]) -> Any:
        values = self._values
        match request:
            case "check", keys:
                return all(key in values for key in keys)
            case "get", keys:
                return [values[key] for key in keys] if all(key in values for key in keys) else None
            case "set", new:
                values.update(new)
            case "append", key, value:
                values[key] = values.get(key, "") + value
            case "add", key, amount:
                values[key] = str(int(values.get(key, "0")) + amount)
                return int(values[key])
            case "compare_set", key, expected, desired:
                if values.get(key, "") == expected:
                    values[key] = desired
                return values.get(key, expected)
            case "delete", key:
                return values.pop(key, None) is not None
            case ["count"]:
                return len(values)
        return None


class PrivateStore(dist.Store):
    """A client of a `StoreServer`, with the methods of `dist.Store`. Thread-safe.

    PyTorch's references do not keep a Python store alive, so its creator must.
    """

    def __init__(self, contact: Contact, secret: bytes) -> None:
        super().__init__()
        self._contact, self._secret = contact, secret
        self._idle: list[Connection] = []
        atexit.register(self._disconnect)

    def _disconnect(self) -> None:
        while self._idle:
            self._idle.pop().close()

    def _ask(self, *request: Any) -> Any:
        try:
            try:
                connection = self._idle.pop()
            except IndexError:
                connection = connect(self._contact, self._secret, {})
                keep_alive(connection)
            try:
                connection.settimeout(self._seconds(None))
                write(connection, request)
                reply = read(connection)
            except BaseException:  # a late reply must not reach the next request
                connection.close()
                raise
        except OSError as error:
            raise dist.DistNetworkError(f"hpcdist: no answer from the store on rank 0: {error}") from error
        self._idle.append(connection)
        return reply

    def _seconds(self, timeout: timedelta | None) -> float:
        return (timeout or self.timeout or dist.default_pg_timeout).total_seconds()

    def _poll(self, question: str, keys: Sequence[str], timeout: timedelta | None = None) -> Any:
        began = monotonic()
        while (reply := self._ask(question, keys)) in (None, False):
            if (waited := monotonic() - began) > self._seconds(timeout):
                raise dist.DistStoreError(f"hpcdist: timed out after {self._seconds(timeout):g} s waiting for {keys}")
            sleep(min(LONGEST_PAUSE, 0.0005 + waited / 10))
        return reply

    # --- the methods of `dist.Store` ---
    # ruff: noqa: D102

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        self._poll("check", keys, timeout)

    def check(self, keys: Sequence[str]) -> bool:
        return bool(self._ask("check", keys))

    def get(self, key: str) -> bytes:
        return self.multi_get([key])[0]

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        return [value.encode(BYTES_AS_TEXT) for value in self._poll("get", keys)]

    def set(self, key: str, value: Any) -> None:
        self.multi_set([key], [value])

    def multi_set(self, keys: Sequence[str], values: Sequence[Any]) -> None:
        self._ask("set", {key: value.decode(BYTES_AS_TEXT) for key, value in zip(keys, values, strict=True)})

    def append(self, key: str, value: Any) -> None:
        self._ask("append", key, value.decode(BYTES_AS_TEXT))

    def add(self, key: str, value: int) -> int:
        return int(self._ask("add", key, value))

    def compare_set(self, key: str, expected_value: Any, desired_value: Any) -> bytes:
        texts = expected_value.decode(BYTES_AS_TEXT), desired_value.decode(BYTES_AS_TEXT)
        return bytes(self._ask("compare_set", key, *texts), BYTES_AS_TEXT)

    def deleteKey(self, key: str) -> bool:  # PyTorch looks for the C++ names of this method and the next
        return bool(self._ask("delete", key))

    def getNumKeys(self) -> int:
        return int(self._ask("count"))

    def has_extended_api(self) -> bool:
        return True

    def clone(self) -> PrivateStore:
        return self
