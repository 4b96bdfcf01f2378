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
        """Handle a request from another job and return the JSON-serializable reply.

        A request asks to join as a group of hosts, to leave, to report the controller's status, or to drain a group.
        """
        answers: dict[str, Callable[..., Any]] = {
            JOIN: self._assign_ranks,
            LEAVE: lambda rank: self._drain(self._dispatcher.resources.island_of[rank]),
            STATUS: self._status,
            DRAIN: self._drain,
        }
        return answers[question.pop("question")](**question)

    def _assign_ranks(self, ranks: int) -> int:
        """Reserve `ranks` consecutive global rank numbers for an MPI job that joins as hosts, and return the first."""
        with self._dispatcher.lock:
            first, self._next = self._next, self._next + ranks
        return first

    def _drain(self, island: int) -> str:
        """Move all work off an island (a group of hosts) and remove it. Return "" on success, or an error message."""
        try:
            self._dispatcher.members.drain(island)
        except ArgumentError as error:
            return str(error)
        return ""

    def _status(self) -> dict[str, Any]:
        """Return the data for `hpcdist controller status`: host groups, unfinished programs and failed ranks.

        The key "epoch" counts how often virtual devices have been remapped to other ranks.
        """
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
