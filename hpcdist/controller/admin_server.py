"""What a controller says to who asks: jobs that want to attach themselves, and `hpcdist controller`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hpcdist.controller.attach import DRAIN, JOIN, LEAVE, STATUS
from hpcdist.controller.dispatch import Dispatcher
from hpcdist.errors import ArgumentError
from hpcdist.util.listener import Question


class AdminServer:
    """Of a dispatcher. It is asked in threads, while the client goes on."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._next = dispatcher.links.job.stop  # rank of the next host that comes

    def answer(self, question: Question) -> Any:
        """To one of the questions that `attach` has."""
        answers: dict[str, Callable[..., Any]] = {
            JOIN: self._number,
            LEAVE: lambda rank: self._drain(self._dispatcher.resources.island_of[rank]),
            STATUS: self._tell,
            DRAIN: self._drain,
        }
        return answers[question.pop("question")](**question)

    def _number(self, ranks: int) -> int:
        """The first rank of a job that comes."""
        with self._dispatcher.lock:
            first, self._next = self._next, self._next + ranks
        return first

    def _drain(self, island: int) -> str:
        """Why an island cannot go, once it has gone otherwise."""
        try:
            self._dispatcher.members.drain(island)
        except ArgumentError as error:
            return str(error)
        return ""

    def _tell(self) -> dict[str, Any]:
        """Islands and programs as they are now."""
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
