"""Messages that a codec makes smaller, at every hop of any schedule.

A send writes what it has encoded back to where it came from, as the receiver will see it, so that all ranks go on with
the same numbers. What was lost is kept, and added when the same numbers are sent first in the next run: what was given
is what was sent and what was kept (error feedback; F. Seide et al., Interspeech 2014).

Each chunk of the schedule is encoded by itself, in whatever company it travels. A result that a rank has received is
passed on as it came.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise

import numpy as np
from numpy.typing import NDArray

from hpcdist.codecs import Codec
from hpcdist.transport import Request, Transport


class CodedTransport:
    """Another transport, for the float32 of one buffer, in whole chunks.

    Args:
        transport: Which moves the bytes.
        codec: Of this plan only.
        starts: Of all chunks, and the end of the buffer.

    Attributes:
        kept: [n], what messages of this rank have lost so far, where they lost it.
        payload: Bytes of all messages that this rank sends in a run.
    """

    def __init__(self, transport: Transport, codec: Codec, starts: Sequence[int]) -> None:
        self.rank, self.size = transport.rank, transport.size
        self.transport, self.codec, self.starts = transport, codec, np.unique(starts)
        self.kept = np.zeros(starts[-1], np.float32)
        self.sent = np.zeros(starts[-1], bool)  # by a message that was bound before
        self.payload = 0
        self.results: dict[tuple[int, int], NDArray[np.uint8]] = {}  # (first element, elements) -> as they came
        codec.begin(self.rank)  # so that ranks do not round alike

    def at(self, start: int, result: bool = False) -> Placed:
        """For elements from there on.

        Args:
            start: The first.
            result: Whether what is received goes straight into the buffer, where nothing is added to it.
        """
        return Placed(self, start, result)

    def changes(self, start: int, stop: int) -> None:
        """What comes next in a run changes these elements, so that they are no result yet."""
        for place in [place for place in self.results if place[0] < stop and start < sum(place)]:
            del self.results[place]

    def send(self, memory: NDArray, peer: int, tag: int) -> Request:
        """See `at`."""
        return self.at(0).send(memory, peer, tag)

    def receive(self, memory: NDArray, peer: int, tag: int) -> Request:
        """See `at`."""
        return self.at(0).receive(memory, peer, tag)


class Placed:
    """A coded transport for messages that begin somewhere in the buffer."""

    def __init__(self, coded: CodedTransport, start: int, result: bool) -> None:
        self.coded, self.start, self.rank, self.size = coded, start, coded.rank, coded.size
        self._result = result

    def _pieces(self, memory: NDArray) -> tuple[NDArray[np.uint8], list[tuple[NDArray, NDArray[np.uint8]]]]:
        """A message, and for each chunk its part of the memory and of that."""
        codec, end = self.coded.codec, self.start + memory.size
        inside = self.coded.starts[(self.coded.starts > self.start) & (self.coded.starts < end)]
        cuts = [0, *(inside - self.start).tolist(), memory.size]
        ends = [0, *accumulate(codec.nbytes(after - before) for before, after in pairwise(cuts))]
        message = np.empty(ends[-1], np.uint8)
        parts = zip(pairwise(cuts), pairwise(ends), strict=True)
        return message, [(memory[slice(*here)], message[slice(*there)]) for here, there in parts]

    def _places(self, pieces: Sequence[tuple[NDArray, NDArray[np.uint8]]]) -> list[tuple[int, int]]:
        """Of the pieces in the buffer: (first element, elements)."""
        sizes = [values.size for values, _ in pieces]
        return [*zip(accumulate(sizes, initial=self.start), sizes, strict=False)]

    def send(self, memory: NDArray, peer: int, tag: int) -> Request:
        """Bind a send of a part of the buffer."""
        coded, codec, place = self.coded, self.coded.codec, slice(self.start, self.start + memory.size)
        message, pieces = self._pieces(memory)
        coded.payload += message.nbytes
        came = [coded.results[place] for place in self._places(pieces) if place in coded.results]
        kept, fresh = coded.kept[place], ~coded.sent[place]
        again = not fresh.all()  # whether any of it is sent a second time in a run

        def encode() -> None:
            for values, part in pieces:
                codec.encode(values, part)
                codec.decode(part, values)

        def encode_with_feedback() -> None:
            if again:
                memory[fresh] += kept[fresh]
                kept[fresh] = 0
                np.add(kept, memory, out=kept)
            else:
                np.add(memory, kept, out=memory)
                np.copyto(kept, memory)
            encode()
            np.subtract(kept, memory, out=kept)  # what was given, and is not in the message

        def pass_on() -> None:
            for (_, part), as_it_came in zip(pieces, came, strict=True):
                part[...] = as_it_came

        if len(came) == len(pieces):
            return _Coded(coded.transport.send(message, peer, tag), before=pass_on)
        coded.sent[place] = True
        before = encode_with_feedback if codec.feedback else encode
        return _Coded(coded.transport.send(message, peer, tag), before=before)

    def receive(self, memory: NDArray, peer: int, tag: int) -> Request:
        """Bind a receive."""
        message, pieces = self._pieces(memory)
        if self._result:
            parts = (part for _, part in pieces)
            self.coded.results.update(zip(self._places(pieces), parts, strict=True))

        def decode() -> None:
            for values, part in pieces:
                self.coded.codec.decode(part, values)

        return _Coded(self.coded.transport.receive(message, peer, tag), after=decode)


class _Coded:
    """A request with something to do before it starts, or when it is complete."""

    native = None

    def __init__(
        self, request: Request, before: Callable[[], None] = lambda: None, after: Callable[[], None] = lambda: None
    ) -> None:
        self._request, self._before, self._after, self._running = request, before, after, False
        self.free = request.free

    def start(self) -> None:
        """See `Request`."""
        self._before()
        self._running = True
        self._request.start()

    def wait(self) -> None:
        """See `Request`."""
        self._request.wait()
        self._end()

    def test(self) -> bool:
        """See `Request`."""
        done = self._request.test()
        if done:
            self._end()
        return done

    def _end(self) -> None:
        if self._running:
            self._running = False
            self._after()
