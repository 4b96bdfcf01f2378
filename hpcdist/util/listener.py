"""Authenticated TCP connections between processes that share a secret.

Both sides authenticate with an HMAC-SHA256 challenge-response before a request is read. The secret is never sent.
All later messages are signed, but not encrypted. Each direction of each connection has its own key, and a signature
covers everything that was sent before it, so a message that is changed, repeated, left out or reordered is refused.

Signing adds about 10 us to a message at each end, and limits a controller's connection to about 1 GB/s (one core with
SHA extensions). Only arrays that pass directly between two of a controller's ranks on one host are not signed.
"""

from __future__ import annotations

import hmac
import json
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from struct import Struct
from typing import Any, NamedTuple

from hpcdist.util.host.interfaces import LOOPBACK, addresses, chosen_address, family_of, own_address

LIMIT = 10.0  # default timeout in seconds for authentication and for a reply
RECORD = 1 << 18  # bytes of a message that are signed at once, so that the two sides hash concurrently
MAX_HANDSHAKES = 128  # connections that may be open at once without having authenticated and sent a request
GRACE = 0.5  # seconds after which such a connection gives way to a new one, if there are `MAX_HANDSHAKES`
NONCE = 32  # size in bytes of a nonce, and of an HMAC-SHA256 digest
LENGTH = Struct("<I")
KEEPALIVE_OPTIONS = {
    "TCP_KEEPIDLE": 5,
    "TCP_KEEPINTVL": 2,
    "TCP_KEEPCNT": 3,
}  # probe after 5 s idle; declare lost after 11 s

JsonRequest = dict[str, Any]  # a request; all messages are JSON until the connection is handed to its owner


class Contact(NamedTuple):
    """Network address of a `Listener`.

    Attributes:
        host: Host name.
        addresses: IP addresses at which other hosts can reach it, if any.
        port: TCP port.
    """

    host: str
    addresses: tuple[str, ...]
    port: int


class PeerUnresponsive(OSError):
    """The peer accepted the TCP connection, but did not reply or failed authentication."""


class Connection(socket.socket):
    """A TCP connection that sends at once. It takes the descriptor of `plain`; `authenticate` sets its attributes.

    Attributes:
        sent: The HMAC of all that this side has sent.
        received: The HMAC of all that it has received.
        is_local: Whether both ends are on this host with no relay between them, so that only root can alter the data.
    """

    sent: hmac.HMAC
    received: hmac.HMAC
    is_local: bool

    def __init__(self, plain: socket.socket, timeout: float) -> None:
        super().__init__(fileno=plain.detach())
        self.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.settimeout(timeout)

    def verify(self, signature: bytes | bytearray) -> None:
        """Raise PermissionError unless `signature` is the peer's for all that `received` has been given."""
        if not hmac.compare_digest(signature, self.received.digest()):
            raise PermissionError("a message has a wrong signature: it was changed or repeated on its way.")


class Listener:
    """TCP server that accepts and authenticates connections in background threads.

    It listens on an ephemeral port of `own_address`; `contact` holds the address.

    Args:
        secret: Shared secret that clients must know.
        greet: Called with the first request and the socket of each authenticated client. It takes ownership of the
            socket.
        on_one_host: Whether all clients are on this host.
    """

    def __init__(
        self, secret: bytes, greet: Callable[[JsonRequest, Connection], object], on_one_host: bool = True
    ) -> None:
        self._secret, self._greet, self._closed = secret, greet, False
        address = own_address(on_one_host)
        self._socket = socket.create_server((address, 0), family=family_of(address), backlog=socket.SOMAXCONN)
        self._handshakes: dict[Connection, float] = {}  # when each was accepted, oldest first
        self._lock = threading.Lock()
        reachable = () if on_one_host and not chosen_address() else addresses()
        self.contact = Contact(socket.gethostname(), reachable, self._socket.getsockname()[1])
        threading.Thread(target=self._accept, name="hpcdist listener", daemon=True).start()

    def _accept(self) -> None:
        while not self._closed:
            self._end_slow_handshakes()
            if len(self._handshakes) >= MAX_HANDSHAKES:  # further clients wait in the kernel's queue
                time.sleep(0.002)
                continue
            try:
                self._socket.settimeout(GRACE if self._handshakes else None)
                connection = Connection(self._socket.accept()[0], LIMIT)
            except TimeoutError:
                continue
            except OSError:  # the socket was closed, or there are too many open files
                time.sleep(0.1)
                continue
            with self._lock:
                self._handshakes[connection] = time.monotonic()
            threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _end_slow_handshakes(self) -> None:
        """Disconnect clients that have not sent a request within `LIMIT`, or within `GRACE` if others are waiting."""
        with self._lock:
            oldest = time.monotonic() - (GRACE if len(self._handshakes) >= MAX_HANDSHAKES else LIMIT)
            for connection, since in self._handshakes.items():
                if since > oldest:
                    break
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)  # wakes its thread, which closes it

    def _serve(self, connection: Connection) -> None:
        try:
            try:
                authenticate(connection, self._secret, listens=True)
                request = read(connection)
            finally:
                with self._lock:
                    del self._handshakes[connection]
            self._greet(request, connection)
        except (OSError, ValueError):  # authentication failed, or the client disconnected
            connection.close()

    def close(self) -> None:
        """Stop accepting connections."""
        self._closed = True
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)  # wakes the thread that is blocked in accept()
        self._socket.close()


def connect(contact: Contact, secret: bytes, question: JsonRequest, limit: float = LIMIT) -> Connection:
    """Connect to a `Listener`, authenticate, send the request `question`, and return the open socket.

    Raises:
        PeerUnresponsive: If the listener does not reply within `limit` seconds or fails authentication.
        ConnectionRefusedError: If the host is reachable but no process listens on the port.
        OSError: If the host is unreachable.
    """
    here = (LOOPBACK,) if contact.host == socket.gethostname() and not chosen_address() else ()
    failures = [OSError(f"host {contact.host} has no address to connect to.")]
    for address in (*here, *contact.addresses):
        connection = None
        try:
            connection = Connection(socket.create_connection((address, contact.port), limit), limit)
            authenticate(connection, secret, listens=False)
            write(connection, question)
            return connection
        except OSError as error:
            failures.append(PeerUnresponsive(*error.args) if connection else error)
            if connection:
                connection.close()
    raise max(
        failures, key=lambda error: (isinstance(error, PeerUnresponsive), isinstance(error, ConnectionRefusedError))
    )


def keep_alive(connection: socket.socket) -> None:
    """Set up a long-lived connection: notice if the peer's host disappears."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in KEEPALIVE_OPTIONS.items():
        connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def ask(
    contact: Contact, secret: bytes, question: JsonRequest, limit: float = LIMIT, answers: float | None = LIMIT
) -> Any:
    """Send one request to a `Listener` and return its reply.

    Args:
        contact: Address of the listener.
        secret: Shared secret.
        question: The request, which must be JSON-serializable.
        limit: Timeout in seconds for connecting, authenticating and sending the request.
        answers: Timeout in seconds for the reply, or None to wait indefinitely.

    Raises:
        PeerUnresponsive: If no reply arrives.
        OSError: If the connection fails; see `connect`.
    """
    with connect(contact, secret, question, limit) as connection:
        connection.settimeout(answers)
        try:
            return read(connection)
        except OSError as error:
            raise PeerUnresponsive(*error.args) from error


def authenticate(connection: Connection, secret: bytes, listens: bool) -> None:
    """Run the mutual challenge-response authentication on `connection`. `listens` is true on the server side.

    Raises:
        OSError: If the peer does not know the secret or has disconnected.
    """
    mine = os.urandom(NONCE)
    connection.sendall(mine)
    peer_nonce = _receive_exactly(connection, NONCE)
    both = peer_nonce + mine if listens else mine + peer_nonce
    connection.sendall(_proof(secret, listens, both))
    if not hmac.compare_digest(_receive_exactly(connection, NONCE), _proof(secret, not listens, both)):
        raise PermissionError("authentication failed: the peer does not know this run's shared secret.")
    connection.sent = hmac.new(_proof(secret, listens, both + b"key"), digestmod="sha256")
    connection.received = hmac.new(_proof(secret, not listens, both + b"key"), digestmod="sha256")
    own, other = [*connection.getsockname()[:2]], [*connection.getpeername()[:2]]
    write(connection, [other, own])
    connection.is_local = read(connection) == [own, other] and own[0] == other[0]


def _proof(secret: bytes, listens: bool, nonces: bytes) -> bytes:
    """Return the HMAC that answers an authentication challenge and proves knowledge of `secret`.

    It covers the sender's role (server or client), so that a peer cannot send the same answer back as its own.
    """
    return hmac.digest(secret, bytes([listens]) + nonces, "sha256")


def write(connection: Connection, value: Any) -> None:
    """Send `value` as a signed JSON message."""
    for piece in pieces_of(json.dumps(value).encode()):
        connection.sendall(signed_record(connection.sent, piece))


def read(connection: Connection) -> Any:
    """Receive and decode one message sent by `write`. Raise ValueError if it is not valid JSON."""
    return json.loads(receive_message(connection))


def pieces_of(content: bytes) -> Iterator[memoryview]:
    """Split a message into the contents of its records. Only the last is shorter than `RECORD`."""
    return (memoryview(content)[start : start + RECORD] for start in range(0, len(content) + 1, RECORD))


def signed_record(sent: hmac.HMAC, piece: memoryview) -> bytes:
    """Return `piece` between its length and its signature, and add it to `sent`."""
    length = LENGTH.pack(len(piece))
    sent.update(length)
    sent.update(piece)
    return b"".join((length, piece, sent.digest()))


def receive_message(connection: Connection) -> bytearray:
    """Return the content of the next message. Raise OSError if the connection has ended or a signature is wrong."""
    content = bytearray()
    length = RECORD
    while length == RECORD:
        header = _receive_exactly(connection, LENGTH.size)
        (length,) = LENGTH.unpack(header)
        if length > RECORD:
            raise ConnectionAbortedError(f"a record may have at most {RECORD} bytes, got {length}.")
        record = _receive_exactly(connection, length + NONCE)
        piece = memoryview(record)[:length]
        connection.received.update(header)
        connection.received.update(piece)
        connection.verify(record[length:])
        content += piece
    return content


def _receive_exactly(connection: socket.socket, count: int) -> bytes:
    """Receive exactly `count` bytes, without reading ahead: later bytes may belong to another protocol."""
    received = b""
    while len(received) < count:
        more = connection.recv(count - len(received), socket.MSG_WAITALL)
        if not more:
            raise ConnectionResetError("the peer closed the connection.")
        received += more
    return received
