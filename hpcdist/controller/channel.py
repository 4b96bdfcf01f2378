"""The connection between a client process and the controller. It carries pickles, so it must be authenticated first.

A request is a tuple (name, reply number, dropped arrays, *arguments). If the reply number is not 0, the controller
answers with (reply number, result, exception). Clients number their arrays and programs themselves, so that a call
needs no reply.
"""

from __future__ import annotations

import pickle
import socket
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Any

from hpcdist.util.listener import keep_alive

VERSION = 1  # of this protocol


class Channel:
    """Sends and receives pickled objects over an authenticated socket. One thread may send while another receives.

    Attributes:
        messages_sent: Number of messages sent so far.
        bytes_sent: Their total size.
    """

    def __init__(self, connection: socket.socket) -> None:
        connection.settimeout(None)
        keep_alive(connection)
        self._socket, self._frames = connection, Connection(connection.dup().detach())
        self.fileno, self.poll = connection.fileno, self._frames.poll
        self.messages_sent = self.bytes_sent = 0

    def send(self, message: object) -> None:
        """Send one object. Raise an `OSError` if the connection has ended."""
        content = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
        try:
            self._frames.send_bytes(content)
        except BaseException:  # a part of the message may have been sent
            self.disconnect()
            raise
        self.messages_sent += 1
        self.bytes_sent += len(content)

    def receive(self) -> Any:
        """Return the next object. Raise an `OSError` if the connection has ended."""
        try:
            return pickle.loads(self._frames.recv_bytes())
        except EOFError:
            raise ConnectionResetError("the connection has ended") from None

    def disconnect(self) -> None:
        """End the connection, which wakes any thread that is blocked on it."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Release this process's file descriptors."""
        self._frames.close()
        self._socket.close()
