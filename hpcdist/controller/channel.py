"""The connection between a client process and the controller. It carries pickles, so each message is signed.

A request is a tuple (name, reply number, dropped arrays, *arguments). If the reply number is not 0, the controller
answers with (reply number, result, exception). Clients number their arrays and programs themselves, so that a call
needs no reply.
"""

from __future__ import annotations

import hmac
import pickle
import select
import socket
from contextlib import suppress
from typing import Any, NamedTuple

from hpcdist.util.listener import Connection, keep_alive, pieces_of, receive_message, signed_record

VERSION = 3  # of this protocol


class _Outgoing(NamedTuple):
    """What remains to be sent. It is replaced as a whole, so that a `KeyboardInterrupt` leaves it consistent."""

    sent: hmac.HMAC  # includes `record`
    record: bytes
    counts: list[int]  # of the bytes in each write of `record` so far
    pieces: list[memoryview]  # not signed yet


class Channel:
    """Sends and receives pickled objects over an authenticated socket. One thread may send while another receives.

    Attributes:
        messages_sent: Number of messages sent so far.
        bytes_sent: Their total size.
    """

    def __init__(self, connection: Connection) -> None:
        connection.settimeout(None)
        keep_alive(connection)
        self._socket, self.fileno = connection, connection.fileno
        self._outgoing = _Outgoing(connection.sent, b"", [], [])
        self.messages_sent = self.bytes_sent = 0

    def send(self, message: object) -> None:
        """Send one object. Raise an `OSError` if the connection has ended.

        After a `KeyboardInterrupt`, the next call first sends the rest of the interrupted message.
        """
        content = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
        sent, record, counts, pieces = self._outgoing
        self._outgoing = _Outgoing(sent, record, counts, [*pieces, *pieces_of(content)])
        while True:
            sent, record, counts, pieces = self._outgoing
            while (done := sum(counts)) < len(record):
                # One call into C both writes and records the count, so no signal handler can raise in between.
                counts.extend(map(self._socket.send, [memoryview(record)[done:]]))
            if not pieces:
                break
            sent = sent.copy()
            self._outgoing = _Outgoing(sent, signed_record(sent, pieces[0]), [], pieces[1:])
        self.messages_sent += 1
        self.bytes_sent += len(content)

    def poll(self, seconds: float) -> bool:
        """Wait up to `seconds` for a message or the end of the connection, and return whether either has come."""
        readable = select.poll()
        readable.register(self._socket, select.POLLIN)
        return bool(readable.poll(1e3 * seconds))

    def receive(self) -> Any:
        """Return the next object. Raise an `OSError` if the connection has ended or a signature is wrong."""
        return pickle.loads(receive_message(self._socket))

    def disconnect(self) -> None:
        """End the connection, which wakes any thread that is blocked on it."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Release this process's file descriptor."""
        self._socket.close()
