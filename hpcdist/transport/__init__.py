"""Transport interfaces: the point-to-point operations that the executor needs from MPI, TCP, CUDA IPC or threads."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from numpy.typing import NDArray


@dataclass(frozen=True, slots=True)
class Library:
    """Function addresses and constants that compiled code needs in order to call the MPI library directly.

    The functions are MPI_Isend, MPI_Irecv, MPI_Start, MPI_Test and MPI_Get_count.
    """

    isend: int
    irecv: int
    start: int
    test: int
    get_count: int
    byte: int  # the MPI_BYTE handle
    status_nbytes: int
    yields: bool  # whether a waiting rank yields its core after each poll
    error: Callable[[int], Exception]  # builds the exception for an MPI error code


@dataclass(frozen=True, slots=True)
class Native:
    """The MPI handle and arguments behind a send or receive, with which compiled code calls MPI directly.

    Attributes:
        library: The MPI library that owns the request.
        address: Address of the MPI_Request handle.
        due: Expected size of a receive in bytes; -1 for a send.
        message: For a send, the arguments of MPI_Isend that precede the request handle.
        owner: The Python object that keeps the handle alive.
    """

    library: Library
    address: int
    due: int
    message: tuple[int, ...]
    owner: object


class Request(Protocol):
    """A persistent send or receive: bound to its buffer once, then started any number of times.

    After `start`, the buffer belongs to the transport until `wait` returns or `test` returns True. For a receive, both
    raise TransferError if the message does not have exactly the expected size.

    Compiled code bypasses these methods and calls MPI directly if the request has a raw MPI handle (`native`).
    """

    @property
    def native(self) -> Native | None:
        """The raw MPI request for compiled code, or None if there is none."""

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
