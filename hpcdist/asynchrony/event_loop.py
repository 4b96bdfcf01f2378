"""What runs a server or a crew over a network: messages come, time passes, ranks are lost."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Any, Protocol

from hpcdist.transport import Messenger
from hpcdist.util.watchdog import waiting

LONGEST = 0.01  # seconds between two looks at what has come


class Role(Protocol):
    """What a rank is: `server.Server` or `crew.Crew`."""

    @property
    def ended(self) -> bool:
        """Whether it has nothing more to do."""

    def hear(self, source: int, message: Any, now: float) -> None:
        """Take a message."""

    def lose(self, ranks: Iterable[int]) -> None:
        """These ranks are lost."""

    def act(self, now: float) -> bool:
        """Do something, if there is anything to do."""


def live(role: Role, messenger: Messenger, look: Callable[[], object] = lambda: None) -> None:
    """Run until the role has ended.

    Args:
        role: Of this rank.
        messenger: Leads to the others.
        look: Called again and again.
    """
    since, moves = time.monotonic(), 0
    with waiting(lambda: f"rank {messenger.rank} has heard or done {moves} things, and waits for the next"):
        while not role.ended:
            look()
            heard = messenger.receive()
            for source, message in heard:
                role.hear(source, message, time.monotonic())
            role.lose(messenger.lost)
            if role.act(time.monotonic()) or heard:
                since, moves = time.monotonic(), moves + 1
            else:
                time.sleep(min(LONGEST, (time.monotonic() - since) / 10))  # who has waited long can wait a little more
