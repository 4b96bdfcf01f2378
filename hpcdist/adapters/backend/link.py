"""The connection between the ranks of a process group, as its engine sees it."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any, Protocol

import torch

from hpcdist.collectives.agree.arguments import Arguments

POLL_NS = 100_000_000  # how long compiled code waits without the GIL before `Owner.rest` checks the timeout
ANY_RANK = -1

Repeatable = tuple[str, Any, Any, str, str]  # the collective, its input tensor, its output or None, op and algorithm


class Owner(Protocol):
    """The engine, as its link sees it.

    Attributes:
        timeout: The group's timeout in seconds.
        running_timeout: That of the running collective.
        failure: The error that has made the group unusable, if any.
    """

    timeout: float
    running_timeout: float
    failure: BaseException | None

    def rest(self, progress: Hashable) -> None:
        """Pause after a failed poll, or raise an exception to abandon the collective."""

    def close(self) -> None:
        """Finish the queued collectives and leave the group."""


class Link(Protocol):
    """Runs the collectives of a group, one at a time, and its point-to-point messages.

    Attributes:
        run: Runs a collective on flat arrays. It raises AgreedError on all ranks if their calls differ.
        may_use_rdma: Whether messages may cross an RDMA network, which cannot send from read-only pages.
    """

    rank: int
    size: int
    may_use_rdma: bool
    run: Callable[[Arguments], None]

    def attach(self, owner: Owner) -> None:
        """Take the engine that paces the waits, and that must be closed before the process ends."""

    def pace_waits(self, is_background: bool, nap: float) -> None:
        """Set how soon waits sleep: early in a thread that competes with the program's computation.

        If such a thread waits for the network, it sleeps for at least `nap` seconds.
        """

    def obstacle_to_cupy(self, has_cupy: bool, is_unwanted: bool) -> str | None:
        """Return None if `run` can take CuPy arrays, "" if a rank does not want that, or the reason. Collective."""

    def repeat_on_gpu(self, call: Repeatable, stream: int | None = None) -> bool:
        """Run a call like an earlier one, on the current stream or that handle. Return False if it needs `run`."""

    def describe(self) -> str:
        """Return what the running collective is waiting for."""

    def obstacle(self) -> str | None:
        """Return the reason why the running collective can never complete, or None."""

    def start_message(self, tensor: torch.Tensor, peer: int, tag: int, *, sends: bool) -> Any:
        """Start sending a tensor, or receiving one from `peer`, which may be `ANY_RANK`. Return its `Work`."""

    def pending_messages(self) -> list[Any]:
        """Return the `Work` of each message that has not completed."""

    def monitored_barrier(self, seconds: float, names_all: bool) -> None:
        """Wait for all ranks. After `seconds`, raise an error on rank 0 that names the first missing rank, or all."""

    def set_timeout(self, seconds: float) -> None:
        """Change the timeout of later messages."""

    def fail(self) -> None:
        """Take note that the group has become unusable on this rank. Any thread may call this."""

    def leave(self) -> None:
        """Tell the other ranks that this one makes no more calls, without waiting for them."""

    def free(self) -> None:
        """Release what `leave` could not. Collective."""
