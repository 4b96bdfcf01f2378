"""Notice that a rank of this node has died or left the group, which shared memory does not show."""

from __future__ import annotations

import math
import secrets
import socket
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

NOTICE = struct.Struct("q")  # the number of collectives after which a rank has left
TOKEN_NBYTES = 16


def _accept(listener: socket.socket, token: bytes) -> socket.socket:
    """Return the pending connection that has already sent `token`, and close those before it."""
    while True:
        connection, _ = listener.accept()
        with suppress(OSError):
            if secrets.compare_digest(connection.recv(TOKEN_NBYTES, socket.MSG_DONTWAIT), token):
                return connection
        connection.close()


class Lifeline:
    """A ring of Unix sockets. The kernel closes a dead rank's, and a rank that fails passes the news on.

    The constructor is collective over the node.

    Args:
        ranks: The ranks of this node.
        index: This rank's position among them.
        allgather: Returns the argument of each of them.
    """

    def __init__(self, ranks: Sequence[int], index: int, allgather: Callable[[Any], list[Any]]) -> None:
        self._previous = ranks[index - 1]
        self._left_after: float = math.inf
        self._is_dead = False
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind("")  # the kernel chooses an unused abstract name
            listener.listen()
            token = secrets.token_bytes(TOKEN_NBYTES)  # any local user can connect to an abstract name
            address, password = allgather((listener.getsockname(), token))[index - 1]
            self._incoming = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            self._incoming.connect(address)
            self._incoming.send(password)
            allgather(None)
            self._outgoing = _accept(listener, token)
        self._incoming.setblocking(False)

    def reason(self, collective: int) -> str | None:
        """Return a message if the previous rank will never take part in the collective with the given number."""
        with suppress(OSError):
            if notice := self._incoming.recv(NOTICE.size):
                self._left_after = NOTICE.unpack(notice)[0]
            else:
                self._is_dead = self._left_after == math.inf
        if self._is_dead:
            return f"rank {self._previous} is gone: it was killed, or has crashed"
        if self._left_after < 0:
            return f"the process group has failed on rank {self._previous}"
        if self._left_after < collective:
            return f"rank {self._previous} has closed the group: it has exited, or called destroy_process_group()"
        return None

    def announce(self, collectives: int) -> None:
        """Tell the next rank that this one has left after `collectives` calls, or has failed if that is negative."""
        with suppress(OSError):
            self._outgoing.send(NOTICE.pack(collectives), socket.MSG_NOSIGNAL)
        self._outgoing.close()

    def close(self) -> None:
        """Stop listening."""
        self._incoming.close()
