"""The controller's handler for requests from attaching jobs and from the `hpcdist controller` subcommands."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hpcdist.controller.attach import DRAIN, JOIN, LEAVE, STATUS
from hpcdist.controller.dispatch import Dispatcher
from hpcdist.errors import ArgumentError
from hpcdist.util.listener import JsonRequest


class AdminServer:
    """Handler for join, leave, status and drain requests. Listener threads call it while the client keeps running."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._next = dispatcher.links.job.stop  # global rank of the next host that attaches

    def answer(self, question: JsonRequest) -> Any:
        """Handle one JOIN, LEAVE, STATUS or DRAIN request (see `attach`) and return the JSON-serializable reply."""
        answers: dict[str, Callable[..., Any]] = {
            JOIN: self._assign_ranks,
            LEAVE: lambda rank: self._drain(self._dispatcher.resources.island_of[rank]),
            STATUS: self._status,
            DRAIN: self._drain,
        }
        return answers[question.pop("question")](**question)

    def _assign_ranks(self, ranks: int) -> int:
        """Reserve `ranks` consecutive global ranks for an attaching job and return the first one."""
        with self._dispatcher.lock:
            first, self._next = self._next, self._next + ranks
        return first

    def _drain(self, island: int) -> str:
        """Drain an island and return "" when it has left, or return the reason why it cannot be drained."""
        try:
            self._dispatcher.members.drain(island)
        except ArgumentError as error:
            return str(error)
        return ""

    def _status(self) -> dict[str, Any]:
        """Return the current islands, unfinished runs, lost ranks and placement epoch for a status request."""
        dispatcher = self._dispatcher
        with dispatcher.lock:
            dispatcher.listen()
            resources, orders, members = dispatcher.resources, dispatcher.orders, dispatcher.members
            return {
                "epoch": resources.epoch,
                "lost": sorted(members.lost),
                "islands": [
                    {
                        **island._asdict(),
                        "hosts": sorted({members.contacts[rank].host for rank in island.ranks}),
                        "slots": orders.slots(island.number),
                    }
                    for island in resources.list_islands()
                ],
                "programs": [
                    {"run": run.number, "name": run.program.program.graph.name, "islands": [*run.program.ranks]}
                    for run in dispatcher.open.values()
                    if run.program
                ],
            }
