"""A transport wrapper that compresses messages with a codec at every hop of a schedule.

A send overwrites its source with the decoded message, so that sender and receiver continue with identical values. The
compression error is stored and added to the first send of the same elements in the next all-reduce (error feedback;
F. Seide et al., Interspeech 2014).

Each chunk of the schedule is encoded separately, even if a message carries several chunks. A final result that a rank
has received or sent is forwarded without being encoded again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np
from numpy.typing import DTypeLike, NDArray

from hpcdist.codecs import Codec
from hpcdist.transport import PersistentRequest, Transport


class _Piece(NamedTuple):
    """One chunk of a message."""

    codec: Codec
    values: NDArray
    encoded: NDArray[np.uint8]


class CodedTransport:
    """A transport that compresses the messages of one float32 buffer. Messages must consist of whole chunks.

    Args:
        transport: The underlying transport.
        codec: A codec instance that no other plan uses.
        starts: Start offset of each chunk in elements, followed by the length of the buffer.

    Attributes:
        kept: This rank's error-feedback residual, with one value per buffer element.
        payload: Total compressed bytes that this rank sends per all-reduce.
        plain_payload: The same without compression.
    """

    def __init__(self, transport: Transport, codec: Codec, starts: Sequence[int]) -> None:
        self.rank, self.size = transport.rank, transport.size
        self.transport, self.codec, self.starts = transport, codec, np.unique(starts)
        self.kept = self.zeros(starts[-1], np.float32)
        self.sent = self.zeros(starts[-1], bool)  # elements covered by an earlier send
        self.payload = 0
        self.plain_payload = 0
        self.results: dict[tuple[int, int], NDArray[np.uint8]] = {}  # (offset, length) -> its latest encoded bytes
        codec.begin(self.rank)  # a different seed per rank, for independent stochastic rounding

    def zeros(self, count: int, dtype: DTypeLike) -> NDArray:
        """Allocate an array of zeros in the kind of memory that holds the buffer."""
        return np.zeros(count, dtype)

    def drop_overflow(self, residual: NDArray) -> None:
        """Set infinities and NaN to zero. This run's result shows them, and they would spoil every later one."""
        if not (is_finite := np.isfinite(residual)).all():
            residual[~is_finite] = 0

    def sending(self, message: NDArray, peer: int, tag: int, encode: Callable[[], None]) -> PersistentRequest:
        """Create a persistent send of `message`, which `encode` fills at each start."""
        return _Coded(self.transport.send(message, peer, tag), before=encode)

    def receiving(self, message: NDArray, peer: int, tag: int, decode: Callable[[], None]) -> PersistentRequest:
        """Create a persistent receive into `message`, which calls `decode` on completion."""
        return _Coded(self.transport.receive(message, peer, tag), after=decode)

    def at(self, start: int, result: bool = False) -> CodedView:
        """Return a view of this transport for messages that begin at element `start` of the buffer.

        Args:
            start: Offset of the message's first element.
            result: Whether received data is a final result, which is written to the buffer without a reduction.
        """
        return CodedView(self, start, result)

    def changes(self, start: int, stop: int) -> None:
        """Record that the schedule modifies buffer elements `start:stop` at this point.

        A later send must then compress them again instead of forwarding the compressed bytes that were received.
        """
        for place in [place for place in self.results if place[0] < stop and start < sum(place)]:
            del self.results[place]

    def send(self, memory: NDArray, peer: int, tag: int) -> PersistentRequest:
        """Create a persistent compressed send of `memory`, which must begin at element 0 of the buffer."""
        return self.at(0).send(memory, peer, tag)

    def receive(self, memory: NDArray, peer: int, tag: int) -> PersistentRequest:
        """Create a persistent compressed receive into `memory`, which must begin at element 0 of the buffer."""
        return self.at(0).receive(memory, peer, tag)


class CodedView:
    """A view of a `CodedTransport` for messages that begin at a given offset in the buffer."""

    def __init__(self, coded: CodedTransport, start: int, result: bool) -> None:
        self.coded, self.start, self.rank, self.size = coded, start, coded.rank, coded.size
        self._result = result

    def _pieces(self, memory: NDArray) -> tuple[NDArray[np.uint8], list[_Piece]]:
        """Allocate the compressed message for `memory`, and return it with its chunks."""
        end = self.start + memory.size
        inside = self.coded.starts[(self.coded.starts > self.start) & (self.coded.starts < end)]
        cuts = [*pairwise([0, *(inside - self.start).tolist(), memory.size])]
        codecs = [self.coded.codec.for_range(self.start + first, self.start + last) for first, last in cuts]
        sizes = (codec.nbytes(last - first) for codec, (first, last) in zip(codecs, cuts, strict=True))
        ends = [0, *accumulate(sizes)]
        message = self.coded.zeros(ends[-1], np.uint8)
        parts = zip(codecs, cuts, pairwise(ends), strict=True)
        return message, [_Piece(codec, memory[slice(*here)], message[slice(*there)]) for codec, here, there in parts]

    def _places(self, pieces: Sequence[_Piece]) -> list[tuple[int, int]]:
        """Return the (offset, length) in elements of each chunk of a message, within the buffer being reduced."""
        sizes = [piece.values.size for piece in pieces]
        return [*zip(accumulate(sizes, initial=self.start), sizes, strict=False)]

    def send(self, memory: NDArray, peer: int, tag: int) -> PersistentRequest:
        """Create a persistent send that encodes `memory` each time it starts."""
        coded, place = self.coded, slice(self.start, self.start + memory.size)
        message, pieces = self._pieces(memory)
        coded.payload += message.nbytes
        coded.plain_payload += memory.nbytes
        received = [coded.results[place] for place in self._places(pieces) if place in coded.results]
        kept, fresh = coded.kept[place], ~coded.sent[place]
        again = not fresh.all()  # whether some elements were already sent earlier in the run

        def encode() -> None:
            for codec, values, part in pieces:
                codec.encode(values, part)
                codec.decode(part, values)

        def encode_with_feedback() -> None:
            if again:
                np.copyto(memory, memory + kept, where=fresh)
                np.copyto(kept, 0, where=fresh)
                np.add(kept, memory, out=kept)
            else:
                np.add(memory, kept, out=memory)
                np.copyto(kept, memory)
            encode()
            np.subtract(kept, memory, out=kept)  # residual = input - decoded message
            coded.drop_overflow(kept)

        def forward() -> None:
            for piece, encoded in zip(pieces, received, strict=True):
                piece.encoded[...] = encoded

        if len(received) == len(pieces):
            return coded.sending(message, peer, tag, forward)
        coded.sent[place] = True
        coded.results.update(zip(self._places(pieces), (piece.encoded for piece in pieces), strict=True))
        return coded.sending(message, peer, tag, lambda: encode_with_feedback() if coded.codec.feedback else encode())

    def receive(self, memory: NDArray, peer: int, tag: int) -> PersistentRequest:
        """Create a persistent receive that decodes into `memory` on completion."""
        message, pieces = self._pieces(memory)
        if self._result:
            parts = (piece.encoded for piece in pieces)
            self.coded.results.update(zip(self._places(pieces), parts, strict=True))

        def decode() -> None:
            for codec, values, part in pieces:
                codec.decode(part, values)

        return self.coded.receiving(message, peer, tag, decode)


class _Coded:
    """A request with hooks that run before it starts and after it completes."""

    def __init__(
        self,
        request: PersistentRequest,
        before: Callable[[], None] = lambda: None,
        after: Callable[[], None] = lambda: None,
    ) -> None:
        self._request, self._before, self._after, self._running = request, before, after, False
        self.free = request.free

    def start(self) -> None:
        self._before()
        self._running = True
        self._request.start()

    def wait(self) -> None:
        self._request.wait()
        self._end()

    def test(self) -> bool:
        done = self._request.test()
        if done:
            self._end()
        return done

    def _end(self) -> None:
        if self._running:
            self._running = False
            self._after()
