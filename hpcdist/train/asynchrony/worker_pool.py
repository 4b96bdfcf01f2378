"""The workers of one non-server rank in parameter-server training. They take turns, and servers can add more."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from hpcdist.data.sample_source import DataError
from hpcdist.mpi.collective_errors import Failure
from hpcdist.train.asynchrony.messages import Answer, Complete, Join, Leave
from hpcdist.train.asynchrony.server import Send, server_lost_message
from hpcdist.train.asynchrony.worker import Worker


class WorkerPool:
    """Non-blocking state machine for all workers that run on one rank.

    Args:
        make: Factory that creates the worker with a given number.
        numbers: Numbers of the initial workers. Empty for a spare rank.
        owners: Server rank of each parameter partition.
        send: Callback `send(rank, message)`.
        repeats: Whether this is a replay, in which the rank leaves once its workers have repeated their steps.

    Attributes:
        ended: Whether this rank has finished.
        error: Error message if the run cannot continue, otherwise "".
        data_error: Why a sample cannot be read, or "". The workers then take no more steps, and the caller must ask the
            servers to stop.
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
        self.ended, self.error = False, ""
        self.data_error = ""
        self._make, self._send, self._repeats = make, send, repeats
        self._owners = dict(enumerate(owners))  # unfinished partition -> server rank
        self._servers = sorted({*self._owners.values()})

    def hear(self, source: int, message: Any, now: float) -> None:
        """Handle a server's message: start a new worker, deliver a reply, or mark a partition as complete."""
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
        """Stop this rank with an error if the failed `ranks` include a parameter server that is still needed."""
        if lost := {*self._owners.values()}.intersection(ranks):
            self.error, self.ended = server_lost_message(lost), True

    def act(self, now: float) -> bool:
        """Let each ready worker take one step and return whether any did. When training is over, notify the servers."""
        if self.ended:
            return False
        if not self._owners or (self._repeats and all(worker.done for worker in self.workers.values())):
            self.ended = True
            for server in self._servers:
                self._send(server, Leave())
            return False
        if self.data_error:
            return False
        try:
            return sum(worker.act() for worker in self.workers.values()) > 0  # any() would skip later workers
        except DataError as error:
            self.data_error = Failure.of(error, str(error))
            return False
