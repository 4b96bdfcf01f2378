"""Transport interfaces: the point-to-point operations that the executor needs from MPI, TCP, CUDA IPC or threads."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from numpy.typing import NDArray


class EngineLibrary(NamedTuple):
    """The C engine's access to the MPI library. The defaults stand for no library.

    Attributes:
        isend: The address of MPI_Isend, and so on for the next four.
        has_int_handles: Whether handles are ints, as in MPICH, or pointers.
        byte: The handle of MPI_BYTE.
        comm: The handle of the communicator.
        rank: This rank in it.
        tag: The tag of all messages.
        unused_tag: A tag with which this rank sends nothing to itself.
    """

    isend: int = 0
    irecv: int = 0
    test: int = 0
    get_count: int = 0
    iprobe: int = 0
    has_int_handles: bool = False
    byte: int = 0
    comm: int = 0
    rank: int = 0
    tag: int = 0
    unused_tag: int = 0


class PersistentRequest(Protocol):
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


class PolledRequest:
    """Base class of the requests that wait by calling their `test`."""

    test: Callable[[], bool]

    def wait(self) -> None:
        """Poll until the request completes, yielding the core between polls."""
        while not self.test():
            os.sched_yield()


class Transport(Protocol):
    """Point-to-point messaging within a group of ranks. Messages between two ranks with one tag stay in order."""

    rank: int
    size: int

    def send(self, memory: NDArray, peer: int, tag: int) -> PersistentRequest:
        """Create a persistent send of the contiguous array `memory` to rank `peer`."""

    def receive(self, memory: NDArray, peer: int, tag: int) -> PersistentRequest:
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
