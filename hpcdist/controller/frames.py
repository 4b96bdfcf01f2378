"""Framing and flow control for one TCP connection.

A standalone message needs no posted receive and is sent immediately. A tagged message is sent only after the receiver
has posted a receive and requested it.
"""

from __future__ import annotations

import logging
import socket
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from struct import Struct
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from hpcdist.util.host.cgroups import require_memory

logger = logging.getLogger(__name__)

MESSAGE, WANTED, CONTENT = range(3)  # frame types: standalone message, request for a tag, reply to that request
HEAD = Struct("<IIQ")  # frame type, message kind or tag, payload bytes
ALWAYS_ACCEPTED = 16 << 20  # bytes; a longer payload must fit in the memory that is free
MAX_BUFFERS_PER_WRITE = 64  # maximum number of buffers per sendmsg call


class Bound(Protocol):
    """A tagged TCP send or receive with its two buffers: an identifying header and the payload."""

    parts: tuple[NDArray, NDArray]
    nbytes: int

    def end(self, wrong: int | None = None) -> None:
        """Mark the transfer as complete. `wrong` is the received size in bytes if it was not the expected size."""


class Peer:
    """The TCP connection to a rank of another MPI job, with its queues of pending sends and receives.

    Attributes:
        connection: The socket, or None until it is connected.
        lost: Whether the connection has ended.
        out: Buffers not yet written, each paired with the send that it completes, if any.
        asked: By tag, the number of messages that the peer has requested but this rank has not started.
        sends: By tag, started sends that the peer has not requested yet.
        receives: By tag, receives that this rank has requested from the peer.
    """

    def __init__(self, rank: int, take: Callable[[int, bytearray], None]) -> None:
        self.rank, self._take_message = rank, take
        self.connection: socket.socket | None = None
        self.lost = False
        self.out: deque[tuple[memoryview, Bound | None]] = deque()
        self.asked: Counter[int] = Counter()
        self.sends: dict[int, deque[Bound]] = defaultdict(deque)
        self.receives: dict[int, deque[Bound]] = defaultdict(deque)
        self._head = bytearray(HEAD.size)
        self._into = deque([memoryview(self._head)])  # destinations of the next incoming bytes
        self._then: Callable[[], None] = self._begin

    def put(self, what: int, tag: int, parts: Iterable[Any], send: Bound | None = None) -> None:
        """Queue a frame of type `what` with the payload `parts`. `send` completes when the frame has been written."""
        if self.lost:
            if send:
                send.end()
            return
        views = [view for part in parts if (view := _bytes_of(part)).nbytes]
        views.insert(0, memoryview(HEAD.pack(what, tag, sum(view.nbytes for view in views))))
        self.out.extend((view, None) for view in views[:-1])
        self.out.append((views[-1], send))

    def write(self) -> None:
        """Write as much queued data as the socket accepts without blocking."""
        while self.out and self.connection:
            try:
                count = self.connection.sendmsg([view for view, _ in islice(self.out, MAX_BUFFERS_PER_WRITE)])
            except BlockingIOError:
                return
            while self.out and count >= self.out[0][0].nbytes:
                view, send = self.out.popleft()
                count -= view.nbytes
                if send:
                    send.end()
            if count:
                view, send = self.out[0]
                self.out[0] = view[count:], send

    def read(self) -> None:
        """Read and dispatch all available data without blocking.

        Raises:
            OSError: The connection has ended.
        """
        assert self.connection
        while True:
            while self._into:
                try:
                    count = self.connection.recv_into(self._into[0])
                except BlockingIOError:
                    return
                if not count:
                    raise ConnectionResetError
                self._into[0] = self._into[0][count:]
                if not self._into[0].nbytes:
                    self._into.popleft()
            self._then()

    def _begin(self) -> None:
        """Parse a frame header and choose the destination of its payload."""
        what, tag, nbytes = HEAD.unpack(self._head)
        if what == WANTED:
            self._give(tag)
            self._end()
            return
        receive = self.receives[tag].popleft() if what == CONTENT and self.receives[tag] else None
        if receive and receive.nbytes == nbytes:
            self._into.extend(view for part in receive.parts if (view := _bytes_of(part)).nbytes)
            self._then = partial(self._end, receive.end)
            return
        content = self._allocate(what, nbytes)
        if nbytes:
            self._into.append(memoryview(content))
        if receive:
            self._then = partial(self._end, partial(receive.end, nbytes))
        elif what == MESSAGE:
            self._then = partial(self._end, partial(self._take_message, tag, content))
        else:  # the receive was freed: discard the payload
            self._then = self._end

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
        self._into.append(memoryview(self._head))
        self._then = self._begin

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
        for send in (*(send for _, send in self.out), *(send for sends in self.sends.values() for send in sends)):
            if send:
                send.end()
        self.out.clear()
        self.sends.clear()


def _bytes_of(part: Any) -> memoryview:
    """Return a byte view of a contiguous array of any dtype and shape, or of a bytes-like object."""
    flat: Any = part.reshape(-1).view(np.uint8) if isinstance(part, np.ndarray) else part
    return memoryview(flat)
