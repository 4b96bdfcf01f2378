"""Framing and flow control for one TCP connection.

A standalone message needs no posted receive and is sent immediately. A tagged message is sent only after the receiver
has posted a receive and requested it. A signature follows each header and each payload; see `util.listener`.
On a local connection it leaves out the arrays of tagged messages, since hashing is slower than copying.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable
from functools import partial
from struct import Struct
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from hpcdist.util.host.cgroups import require_memory
from hpcdist.util.listener import NONCE, RECORD, Connection

logger = logging.getLogger(__name__)

MESSAGE, WANTED, CONTENT = range(3)  # frame types: standalone message, request for a tag, reply to that request
HEAD = Struct("<IIQ")  # frame type, message kind or tag, payload bytes
ALWAYS_ACCEPTED = 16 << 20  # bytes; a longer payload must fit in the memory that is free


class Bound(Protocol):
    """A tagged TCP send or receive with its two buffers: an identifying header and the payload."""

    parts: tuple[NDArray, NDArray]
    nbytes: int

    def end(self, wrong: int | None = None) -> None:
        """Mark the transfer as complete. `wrong` is the received size in bytes if it was not the expected size."""


class _Part(NamedTuple):
    """Queued bytes, or the place of a signature if `view` is None. `send` completes when they have been written."""

    view: memoryview | None = None
    is_array: bool = False
    send: Bound | None = None


class Peer:
    """The TCP connection to a rank of another MPI job, with its queues of pending sends and receives.

    Attributes:
        connection: The socket, or None until it is connected.
        lost: Whether the connection has ended.
        asked: By tag, the number of messages that the peer has requested but this rank has not started.
        sends: By tag, started sends that the peer has not requested yet.
        receives: By tag, receives that this rank has requested from the peer.
    """

    def __init__(self, rank: int, take: Callable[[int, bytearray], None]) -> None:
        self.rank, self._take_message = rank, take
        self.connection: Connection | None = None
        self.lost = False
        self._out: deque[_Part] = deque()
        self._ready = memoryview(b"")  # the next bytes to write
        self._completed: list[Bound] = []  # the sends that end in `_ready`
        self.asked: Counter[int] = Counter()
        self.sends: dict[int, deque[Bound]] = defaultdict(deque)
        self.receives: dict[int, deque[Bound]] = defaultdict(deque)
        self._head = bytearray(HEAD.size)
        self._signature = bytearray(NONCE)
        self._into: deque[memoryview] = deque()  # destinations of the next incoming bytes
        self._expect([memoryview(self._head)], self._begin)

    @property
    def is_writing(self) -> bool:
        """Whether data waits to be written."""
        return bool(self._ready or self._out)

    def put(self, what: int, tag: int, parts: Iterable[Any], send: Bound | None = None) -> None:
        """Queue a frame of type `what` with the payload `parts`. `send` completes when the frame has been written."""
        if self.lost:
            if send:
                send.end()
            return
        views = [view for part in parts if (view := _bytes_of(part)).nbytes]
        self._out.append(_Part(memoryview(HEAD.pack(what, tag, sum(view.nbytes for view in views)))))
        if what != WANTED:
            self._out.append(_Part())
            self._out.extend(_Part(view, what == CONTENT) for view in views)
        self._out.append(_Part(send=send))

    def write(self) -> None:
        """Write as much queued data as the socket accepts without blocking."""
        while self.connection and self.is_writing:
            self._ready = self._ready or self._sign(self.connection)
            try:
                self._ready = self._ready[self.connection.send(self._ready) :]
            except BlockingIOError:
                return
            while self._completed and not self._ready:
                self._completed.pop().end()

    def _sign(self, connection: Connection) -> memoryview:
        """Take the next bytes from the queue. Those that are signed are copied: a freed send's buffer may change."""
        batch = bytearray()
        while self._out and len(batch) < RECORD:
            view, is_array, send = part = self._out.popleft()
            if view is None:
                batch += connection.sent.digest()
                if send:
                    self._completed.append(send)
                continue
            is_signed = not (is_array and connection.is_local)
            if view.nbytes > RECORD and not is_signed:
                if not batch:
                    return view
                self._out.appendleft(part)
                break
            if view.nbytes > RECORD:
                self._out.appendleft(_Part(view[RECORD:], is_array))
            start = len(batch)
            batch += view[:RECORD]
            if is_signed:
                connection.sent.update(memoryview(batch)[start:])
        return memoryview(batch)

    def read(self) -> None:
        """Read and dispatch all available data without blocking.

        Raises:
            OSError: The connection has ended, or a signature is wrong.
        """
        assert self.connection
        while True:
            while self._into:
                view = self._into[0]
                try:
                    count = self.connection.recv_into(view[:RECORD] if self._is_signed else view)
                except BlockingIOError:
                    return
                if not count:
                    raise ConnectionResetError
                if self._is_signed and len(self._into) > 1:  # the last is the signature
                    self.connection.received.update(view[:count])
                self._into[0] = view[count:]
                if count == view.nbytes:
                    self._into.popleft()
            try:
                self.connection.verify(self._signature)
            except PermissionError as error:
                logger.error("hpcdist: closing the connection to rank %d: %s", self.rank, error)
                raise
            self._then()

    def _expect(self, views: Iterable[memoryview], then: Callable[[], None], is_signed: bool = True) -> None:
        """Read the next bytes into `views`, and call `then` if the signature that follows them is right."""
        self._into.extend(view for view in views if view.nbytes)
        self._into.append(memoryview(self._signature))
        self._then = then
        self._is_signed = is_signed

    def _begin(self) -> None:
        """Parse a frame header and choose the destination of its payload."""
        what, tag, nbytes = HEAD.unpack(self._head)
        if what == WANTED:
            self._give(tag)
            self._end()
            return
        assert self.connection
        is_signed = not (what == CONTENT and self.connection.is_local)
        receive = self.receives[tag].popleft() if what == CONTENT and self.receives[tag] else None
        if receive and receive.nbytes == nbytes:
            self._expect(map(_bytes_of, receive.parts), partial(self._end, receive.end), is_signed)
            return
        content = self._allocate(what, nbytes)
        react = None  # the receive was freed: discard the payload
        if receive:
            react = partial(receive.end, nbytes)
        elif what == MESSAGE:
            react = partial(self._take_message, tag, content)
        self._expect([memoryview(content)], partial(self._end, react), is_signed)

    def _allocate(self, what: int, nbytes: int) -> bytearray:
        """Return a buffer for a frame's payload, or log why there is none and end the connection with an OSError."""
        try:
            if what not in (MESSAGE, CONTENT):
                raise ValueError(f"rank {self.rank} sent a frame of the unknown type {what}")
            if nbytes > ALWAYS_ACCEPTED:
                require_memory(nbytes, f"a message from rank {self.rank}", "send it in smaller parts")
        except ValueError as error:
            logger.error("hpcdist: closing the connection: %s", error)
            raise ConnectionAbortedError(str(error)) from None
        return bytearray(nbytes)

    def _end(self, react: Callable[[], None] | None = None) -> None:
        if react:
            react()
        self._expect([memoryview(self._head)], self._begin)

    def _give(self, tag: int) -> None:
        if self.sends[tag]:
            send = self.sends[tag].popleft()
            self.put(CONTENT, tag, send.parts, send)
        else:
            self.asked[tag] += 1

    def lose(self) -> None:
        """Mark the peer as lost, close the connection and complete all pending sends without sending them."""
        self.lost = True
        if self.connection:
            self.connection.close()
        unrequested = (send for sends in self.sends.values() for send in sends)
        for send in (*self._completed, *(part.send for part in self._out), *unrequested):
            if send:
                send.end()
        self._out.clear()
        self._ready = memoryview(b"")
        self._completed.clear()
        self.sends.clear()


def _bytes_of(part: Any) -> memoryview:
    """Return a byte view of a contiguous array of any dtype and shape, or of a bytes-like object."""
    flat: Any = part.reshape(-1).view(np.uint8) if isinstance(part, np.ndarray) else part
    return memoryview(flat)
