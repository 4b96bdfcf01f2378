"""Messages between ranks of different MPI jobs, over TCP. A job that dies takes nobody along.

A message of a program leaves when its receiver has begun to wait for it, and goes to where that wants it: so a slow
receiver is never filled with what it cannot use yet, and nothing is copied.
"""

from __future__ import annotations

import select
import socket
import threading
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from numpy.typing import NDArray

from hpcdist.transport import TransferError
from hpcdist.transport.frames import CONTENT, MESSAGE, WANTED, Peer
from hpcdist.util.backoff import wait_until
from hpcdist.util.listener import Contact, Listener, Question, connect, write

ALIVE = {"TCP_KEEPIDLE": 5, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3}  # a silent host is asked after 5 s, and lost after 11


class TcpTransport:
    """This rank's messages to and from ranks of other jobs. One thread may use it.

    Of two that have something to say to each other the higher one connects; what the lower one has to say waits.

    Args:
        rank: Among those of all jobs.
        secret: That they share.

    Attributes:
        contact: Where others find it.
        answer: What to say to those who ask something, in a thread of its own.
        came: Messages by themselves: (sender, kind, content).
        lost: Ranks whose connection has ended, or never came to be, as they were found.
    """

    def __init__(self, rank: int, secret: bytes) -> None:
        self.rank, self._secret = rank, secret
        self.answer: Callable[[Question], Any] = lambda question: None
        self.came: deque[tuple[int, int, bytearray]] = deque()
        self.lost: deque[int] = deque()
        self._contacts: dict[int, Contact] = {}
        self._peers: dict[int, Peer] = {}
        self._arrived: deque[tuple[int, bool, socket.socket | None]] = deque()  # connections, as threads make them
        self._silent: list[socket.socket] = []
        self._ended = False
        self._reading = select.epoll()
        self._react: dict[int, Callable[[], None]] = {}  # by the number of a connection, to what has come
        self._listener = Listener(secret, self._greet)
        self.contact = self._listener.contact

    # --- connections ---

    def meet(self, contacts: Mapping[int, Contact]) -> None:
        """Note where ranks can be found."""
        self._contacts |= contacts

    def _greet(self, question: Question, connection: socket.socket) -> None:
        if "peer" in question:
            self._arrive(int(question["peer"]), bool(question["silent"]), connection)
            return
        with connection:
            write(connection, self.answer(question))

    def _peer(self, rank: int) -> Peer:
        if rank not in self._peers:
            self._peers[rank] = Peer(rank, partial(self._take, rank))
            if rank < self.rank:
                threading.Thread(target=self._connect, args=(rank,), daemon=True).start()
        return self._peers[rank]

    def expect_from(self, rank: int) -> None:
        """See that there is a connection to a rank that has something to say."""
        self._peer(rank)

    def watch(self, rank: int) -> None:
        """Let a lower rank and this one hear of it when the other's host is cut off or has lost its power.

        That takes a connection on which nothing is said: on others the system tries again for a quarter of an hour.
        """
        threading.Thread(target=self._connect, args=(rank, True), daemon=True).start()

    def _connect(self, rank: int, silent: bool = False) -> None:
        connection = None
        with suppress(OSError):
            connection = connect(self._contacts[rank], self._secret, {"peer": self.rank, "silent": silent})
        if connection or not silent:
            self._arrive(rank, silent, connection)

    def _arrive(self, *found: Any) -> None:
        """Note a connection, in the thread that has made it."""
        self._arrived.append(found)
        if self._ended:
            self._refuse()

    def _refuse(self) -> None:
        """Close connections that come too late."""
        with suppress(IndexError):
            while True:
                *_, connection = self._arrived.popleft()
                if connection:
                    connection.close()

    def _open(self, rank: int, silent: bool, connection: socket.socket | None) -> None:
        peer = self._peer(rank)
        if connection is None or peer.lost:
            if connection:
                connection.close()
            self.drop(rank)
            return
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in ALIVE.items():
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        if silent:
            self._silent.append(connection)
        else:
            peer.connection = connection
        react = partial(self._feel, peer, connection) if silent else partial(self._hear, peer)
        self._react[connection.fileno()] = react
        self._reading.register(connection, select.EPOLLIN)

    def _feel(self, peer: Peer, connection: socket.socket) -> None:
        """React to the end of a silent connection: an error says that the host is gone."""
        try:
            connection.recv(1)
        except OSError:
            self.drop(peer.rank)
        self._forget(connection)

    def _forget(self, connection: socket.socket) -> None:
        self._reading.unregister(connection)
        del self._react[connection.fileno()]
        connection.close()

    def drop(self, rank: int) -> None:
        """Have nothing to do with a rank any more."""
        peer = self._peer(rank)
        if peer.lost:
            return
        if peer.connection:
            self._forget(peer.connection)
        peer.lose()
        self.lost.append(rank)

    # --- messages ---

    def send(self, rank: int, kind: int, content: Any) -> None:
        """Send a message by itself, which will not change any more, without waiting."""
        self._peer(rank).put(MESSAGE, kind, [content])
        self._write(self._peer(rank))

    def send_keyed(self, key: NDArray, memory: NDArray, peer: int, tag: int) -> _Send:
        """Bind a send of a key and of memory behind it."""
        return _Send(self, self._peer(peer), tag, (key, memory))

    def receive_keyed(self, key: NDArray, memory: NDArray, peer: int, tag: int) -> _Receive:
        """Bind a receive of a key and of memory behind it."""
        return _Receive(self, self._peer(peer), tag, (key, memory))

    def look(self) -> None:
        """Move what can be moved without waiting; nothing after the end."""
        if self._ended:
            return
        while self._arrived:
            self._open(*self._arrived.popleft())
        for peer in [peer for peer in self._peers.values() if peer.out]:
            self._write(peer)
        for number, _ in self._reading.poll(0):
            if number in self._react:  # else it was closed a moment ago
                self._react[number]()

    def _hear(self, peer: Peer) -> None:
        self._read(peer)
        self._write(peer)  # what it wants now

    def _read(self, peer: Peer) -> None:
        try:
            peer.read()
        except OSError:
            self.drop(peer.rank)

    def _write(self, peer: Peer) -> None:
        try:
            peer.write()
        except OSError:
            self._read(peer)  # its last words
            self.drop(peer.rank)

    def _take(self, rank: int, kind: int, content: bytearray) -> None:
        self.came.append((rank, kind, content))

    def close(self) -> None:
        """Wait until all has left for those that are there, and end all connections."""
        wait_until(self._has_written)
        self.end()

    def end(self) -> None:
        """End all connections, as the death of this rank would."""
        self._listener.close()
        self._ended = True
        self._refuse()
        for connection in self._silent:
            connection.close()
        for peer in self._peers.values():
            peer.lose()
        self._reading.close()

    def _has_written(self) -> bool:
        self.look()
        return not any(peer.out for peer in self._peers.values() if peer.connection)


class _Message:
    """One that is bound to its memory."""

    native = None

    def __init__(self, transport: TcpTransport, peer: Peer, tag: int, parts: tuple[NDArray, NDArray]) -> None:
        self.transport, self.peer, self.tag, self.parts = transport, peer, tag, parts
        self.nbytes = sum(part.nbytes for part in parts)
        self.complete = True

    def end(self, wrong: int | None = None) -> None:
        """It has left, or come."""
        self.complete = True

    def test(self) -> bool:
        """Whether it is complete."""
        if not self.complete:
            self.transport.look()
        return self.complete

    def wait(self) -> None:
        """Block until it is complete."""
        wait_until(self.test)


class _Send(_Message):
    def start(self) -> None:
        """Send it as soon as the receiver wants it."""
        self.complete, peer = False, self.peer
        if peer.asked[self.tag] or peer.lost:
            peer.asked[self.tag] -= 1
            peer.put(CONTENT, self.tag, self.parts, self)
            self.transport._write(peer)
        else:
            peer.sends[self.tag].append(self)

    def free(self) -> None:
        """Forget it, unless it is on its way."""
        with suppress(ValueError):
            self.peer.sends[self.tag].remove(self)


class _Receive(_Message):
    wrong: int | None = None  # bytes that came, if they are not as many as were due

    def start(self) -> None:
        """Let the sender know that it can come."""
        self.complete, self.wrong = False, None
        self.peer.receives[self.tag].append(self)
        self.peer.put(WANTED, self.tag, [])
        self.transport._write(self.peer)

    def end(self, wrong: int | None = None) -> None:
        """It has come, with so many bytes if they are not as many as were due."""
        self.complete, self.wrong = True, wrong

    def test(self) -> bool:
        """Whether it is complete."""
        done = super().test()
        if self.wrong is not None:
            raise TransferError.of(self.wrong, self.nbytes, self.peer.rank)
        return done

    def free(self) -> None:
        """Forget it; what comes all the same goes nowhere."""
        with suppress(ValueError):
            self.peer.receives[self.tag].remove(self)


class JointTransport:
    """Ranks of several jobs: those of this one have a transport of their own, others are reached over TCP.

    Args:
        own: Of this job's ranks.
        others: Of the others'.
        first: This job's first rank.
    """

    def __init__(self, own: Any, others: TcpTransport, first: int) -> None:
        self._own, self._others, self._first = own, others, first
        self.rank, self.size = first + own.rank, first + own.size

    def send_keyed(self, key: NDArray, memory: NDArray, peer: int, tag: int) -> Any:
        """Bind a send of a key and of memory behind it."""
        way, peer = self._way(peer)
        return way.send_keyed(key, memory, peer, tag)

    def receive_keyed(self, key: NDArray, memory: NDArray, peer: int, tag: int) -> Any:
        """Bind a receive of a key and of memory behind it."""
        way, peer = self._way(peer)
        return way.receive_keyed(key, memory, peer, tag)

    def _way(self, peer: int) -> tuple[Any, int]:
        """(which transport, the peer's rank there)."""
        here = self._first <= peer < self.size
        return (self._own, peer - self._first) if here else (self._others, peer)
