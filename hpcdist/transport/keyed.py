"""Messages with an identifying header (a "key"), which lets receivers detect stale or mismatched messages.

A message is stale, and is dropped, if it was sent before the set of participating ranks last changed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from hpcdist.transport import PersistentRequest, TransferError

NOTHING = np.iinfo(np.int64).max  # sentinel epoch: no key has been received yet


class MessageKey(NamedTuple):
    """The header that identifies a message.

    Attributes:
        epoch: Membership epoch; increases whenever the set of participating ranks changes.
        run: Number of the graph's execution, starting at 1.
        node: Number of the node in the computation graph.
        step: Step of the schedule.
        row: First chunk that the message writes.
        segment: Index of the pipelining segment within the transfer.
        sender: The sending rank.
    """

    epoch: int
    run: int
    node: int
    step: int
    row: int
    segment: int
    sender: int

    def __str__(self) -> str:
        return ", ".join(f"{name} {value}" for name, value in self._asdict().items())


class KeyedTransport(Protocol):
    """A transport whose messages consist of an identifying header (a `MessageKey`) followed by a payload."""

    rank: int
    size: int

    def send_keyed(self, key: NDArray, memory: NDArray, peer: int, tag: int) -> PersistentRequest:
        """Create a persistent send of the identifying header `key` followed by the payload `memory`."""

    def receive_keyed(self, key: NDArray, memory: NDArray, peer: int, tag: int) -> PersistentRequest:
        """Create a persistent receive of an identifying header into `key` and of the payload into `memory`."""


class KeyedReceive:
    """A receive that accepts only a message with the expected identifying header.

    Messages sent before the set of ranks last changed are dropped. For any other mismatch, `wait` and `test` raise
    TransferError.
    """

    def __init__(self, transport: KeyedTransport, expected: NDArray, memory: NDArray, peer: int, tag: int) -> None:
        self._expected, self._got = expected, np.zeros_like(expected)
        self._request = transport.receive_keyed(self._got, memory, peer, tag)
        self.free: Callable[[], None] = self._request.free

    def start(self) -> None:
        """Post the receive."""
        self._got[0] = NOTHING
        self._request.start()

    def wait(self) -> None:
        """Block until the expected message has arrived."""
        self._finish(self._request.wait)
        while not self._is_expected():
            self.start()
            self._finish(self._request.wait)

    def test(self) -> bool:
        """Return whether the expected message has arrived."""
        while self._finish(self._request.test):
            if self._is_expected():
                return True
            self.start()
        return False

    def _finish(self, finish: Callable[[], object]) -> object:
        """Call `finish`, the underlying request's `wait` or `test`, and return its result.

        Errors are ignored if the message was sent before the set of ranks last changed, because it will be dropped.
        """
        try:
            return finish()
        except Exception:
            if self._got[0] < self._expected[0]:
                return True
            raise

    def _is_expected(self) -> bool:
        if self._got.tobytes() == self._expected.tobytes():
            return True
        if self._got[0] < self._expected[0]:
            return False
        got, expected = (MessageKey(*fields.tolist()) for fields in (self._got, self._expected))
        raise TransferError(
            f"received message ({got}) but expected ({expected}): the ranks are running different programs."
        )


class CountedRequest:
    """A send or receive whose length is read from `count` each time it starts.

    Args:
        bind: Creates the request for a prefix of `memory`.
        memory: Buffer for the longest possible message.
        count: One-element array with the number of items to transfer.
        each: Elements of `memory` per item.
    """

    def __init__(
        self, bind: Callable[[NDArray], PersistentRequest], memory: NDArray, count: NDArray, each: int
    ) -> None:
        self._bind, self._memory, self._count, self._each = bind, memory, count, each
        self._request: PersistentRequest | None = None

    def start(self) -> None:
        """Read the current number of items to transfer, then create and start a request of that length."""
        count = max(0, int(self._count[0]))  # an invalid count is reported by a check after the run
        self._request = self._bind(self._memory[: count * self._each])
        self._request.start()

    def wait(self) -> None:
        """Block until the transfer completes."""
        if self._request:
            self._request.wait()
            self.free()

    def test(self) -> bool:
        """Return whether the transfer has completed."""
        if self._request and self._request.test():
            self.free()
        return self._request is None

    def free(self) -> None:
        """Release the current request, if any."""
        if self._request:
            self._request.free()
            self._request = None
