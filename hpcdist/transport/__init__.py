"""Transport interfaces: the point-to-point operations that the executor needs from MPI, TCP, CUDA IPC or threads."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from numpy.typing import NDArray


class Library(NamedTuple):
    """The C engine's access to the MPI library: four functions' addresses, and the handle of MPI_BYTE."""

    isend: int
    irecv: int
    test: int
    get_count: int
    has_int_handles: bool
    byte: int


class Request(Protocol):
    """A persistent send or receive: bound to its buffer once, then started any number of times.

    After `start`, the buffer belongs to the transport until `wait` returns or `test` returns True. For a receive, both
    raise TransferError if the message does not have exactly the expected size.
    """

    @property
    def start(self) -> Callable[[], None]:
        """A callable that starts the transfer."""

    @property
    def wait(self) -> Callable[[], object]:
        """A callable that blocks until the transfer completes."""

    @property
    def test(self) -> Callable[[], bool]:
        """A callable that returns whether the transfer has completed, without blocking."""

    @property
    def free(self) -> Callable[[], None]:
        """A callable that releases the request."""


class Transport(Protocol):
    """Point-to-point messaging within a group of ranks. Messages between two ranks with one tag stay in order."""

    rank: int
    size: int

    def send(self, memory: NDArray, peer: int, tag: int) -> Request:
        """Create a persistent send of the contiguous array `memory` to rank `peer`."""

    def receive(self, memory: NDArray, peer: int, tag: int) -> Request:
        """Create a persistent receive into the contiguous array `memory` from rank `peer`."""


class Messenger(Protocol):
    """Non-blocking exchange of Python objects, without posted receives, between ranks that may fail.

    Attributes:
        rank: This process's rank.
        lost: Ranks known to be dead as of the last call to `receive`.
    """

    rank: int
    lost: frozenset[int]

    def send(self, rank: int, message: Any) -> None:
        """Send `message` without blocking; do not modify it afterwards. A message to a dead rank is dropped."""

    def receive(self) -> list[tuple[int, Any]]:
        """Return the (sender, message) pairs that have arrived, without blocking."""


class TransferError(RuntimeError):
    """A message has a different size or identifying header than the schedule expects."""

    @classmethod
    def of(cls, got: int, expected: int, peer: int) -> TransferError:
        """Build the receiver's error for a message of `got` bytes instead of `expected`."""
        return cls(f"rank {peer} sent {got} bytes but {expected} were expected: {_OTHER_PLANS}")

    @classmethod
    def refused(cls, sent: int, expected: int, peer: int) -> TransferError:
        """Build the sender's error for a message of `sent` bytes that `peer` rejected."""
        return cls(f"rank {peer} rejected {sent} bytes because it expects {expected}: {_OTHER_PLANS}")


_OTHER_PLANS = "the ranks are running different plans with the same tag. Call plans in the same order on all ranks."
