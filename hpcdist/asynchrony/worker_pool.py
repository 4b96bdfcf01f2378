"""A rank that is no server: its workers, which take turns, and those that it is called to be when others are lost."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from hpcdist.asynchrony.messages import Answer, Complete, Join, Leave
from hpcdist.asynchrony.server import Send, without
from hpcdist.asynchrony.worker import Worker


class WorkerPool:
    """The workers of a rank.

    Args:
        make: Makes the worker of a number.
        numbers: Of its workers; none for a rank that is spared until it is needed.
        owners: The rank of the server of each part.
        send: Sends a message to a rank.
        repeats: Whether the workers do what they did in another run, after which this rank is not needed any more.

    Attributes:
        ended: Whether it needs no server any more.
        trouble: Why the run cannot go on, if it cannot.
    """

    def __init__(
        self,
        make: Callable[[int], Worker],
        numbers: Iterable[int],
        owners: Iterable[int],
        send: Send,
        repeats: bool = False,
    ) -> None:
        self.workers = {number: make(number) for number in numbers}
        self.ended, self.trouble = False, ""
        self._make, self._send, self._repeats = make, send, repeats
        self._owners = dict(enumerate(owners))  # of the parts that are not complete
        self._servers = sorted({*self._owners.values()})

    def hear(self, source: int, message: Any, now: float) -> None:
        """Take a message."""
        if isinstance(message, Join):
            self.workers[message.worker] = self._make(message.worker)
            self.workers[message.worker].newcomer = True
        elif isinstance(message, Answer):
            self.workers[message.worker].hear(message)
        elif isinstance(message, Complete):
            self._owners.pop(message.part, None)
            for worker in self.workers.values():
                worker.hear(message)

    def lose(self, ranks: Iterable[int]) -> None:
        """Some ranks are lost; without a server there is no going on."""
        if lost := {*self._owners.values()}.intersection(ranks):
            self.trouble, self.ended = without(lost), True

    def act(self, now: float) -> bool:
        """Let each worker take a step that may; whether any did."""
        if self.ended:
            return False
        if not self._owners or (self._repeats and all(worker.done for worker in self.workers.values())):
            self.ended = True
            for server in self._servers:
                self._send(server, Leave())
            return False
        return sum(worker.act() for worker in self.workers.values()) > 0  # each has its turn
