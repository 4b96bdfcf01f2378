"""The event loop that drives a server or a worker pool with incoming messages, rank failures and the current time."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Any, Protocol

from hpcdist.transport import Messenger
from hpcdist.util.watchdog import waiting

LONGEST = 0.01  # maximum polling interval in seconds


class Role(Protocol):
    """The non-blocking state machine that a rank runs: a `server.Server` or a `worker_pool.WorkerPool`."""

    @property
    def ended(self) -> bool:
        """Whether this rank's parameter server or worker pool has finished, so that the event loop can exit."""

    def hear(self, source: int, message: Any, now: float) -> None:
        """Handle a message from rank `source`, received at time `now` in seconds."""

    def lose(self, ranks: Iterable[int]) -> None:
        """Handle the failure of the given ranks. May be called repeatedly with the same ranks."""

    def act(self, now: float) -> bool:
        """Perform any work that is due at time `now`, and return whether there was any."""


def run_event_loop(role: Role, messenger: Messenger, poll: Callable[[], object] = lambda: None) -> None:
    """Feed incoming messages and rank failures to this rank's parameter server or worker pool until it finishes.

    Args:
        role: This rank's server or worker pool.
        messenger: Connection to the other ranks.
        poll: Callback invoked once per iteration, for example to check for a stop request.
    """
    since, moves = time.monotonic(), 0
    with waiting(lambda: f"rank {messenger.rank} is waiting for a message after {moves} active iterations"):
        while not role.ended:
            poll()
            heard = messenger.receive()
            for source, message in heard:
                role.hear(source, message, time.monotonic())
            role.lose(messenger.lost)
            if role.act(time.monotonic()) or heard:
                since, moves = time.monotonic(), moves + 1
            else:
                time.sleep(min(LONGEST, (time.monotonic() - since) / 10))  # back off in proportion to idle time
