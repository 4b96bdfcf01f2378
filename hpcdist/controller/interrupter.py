"""The controller's side of cancellation: interrupt the functions of cancelled runs, and end hosts that stay in one.

`running_function` is the hosts' side.

A function cannot be interrupted inside compiled code, or if it catches `BaseException`. An attached host then exits
`HPCDIST_TIMEOUT` seconds after the cancellation, and you must attach its island again. If the function holds the GIL,
kill that job yourself. Hosts in the controller's own job are never removed.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from hpcdist.controller.dispatch import Dispatcher
from hpcdist.controller.scheduler import Account
from hpcdist.util import watchdog
from hpcdist.util.deadlines import map_within
from hpcdist.util.listener import ask

logger = logging.getLogger(__name__)

INTERVAL = 0.25  # seconds between two rounds of requests
REPLY_SECONDS = 2.0  # after which a host counts as silent
BLOCKED_SECONDS = 2.0  # for which a host may stay in a cancelled function before its island gets no new slices
STOP_SECONDS = 10.0  # for which a host may stay in a function, or silent, once the service is stopping
CONCURRENT_REQUESTS = 64
MAX_NAMED = 4  # hosts that a report names


class HostState(NamedTuple):
    """A host's reply: the name and line of the function that it executes, if any, and whether that is cancelled."""

    location: str
    is_cancelled: bool


class Interrupter:
    """Asks hosts which function they execute, and makes sure that cancelled functions end.

    Args:
        dispatcher: The controller's state.
        secret: The secret that authenticates requests to the hosts.
        abort: Ends the controller's own job, for the given reason.

    Attributes:
        left_behind: A description of each host that was disconnected during the stop, but may still be running.
    """

    def __init__(self, dispatcher: Dispatcher, secret: bytes, abort: Callable[[str], None]) -> None:
        self._dispatcher, self._secret, self._abort = dispatcher, secret, abort
        self.left_behind: list[str] = []
        self._is_stopping = False
        self._stuck_since: dict[int, float] = {}  # by rank

    @contextmanager
    def running(self) -> Iterator[None]:
        """Interrupt cancelled functions during the `with` block."""
        ended = threading.Event()

        def repeat() -> None:
            while not ended.wait(INTERVAL):
                if self._dispatcher.cancelled or self._dispatcher.resources.avoided or self._is_stopping:
                    self._interrupt()

        thread = threading.Thread(target=repeat, name="hpcdist interrupter", daemon=True)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()

    def begin_stop(self) -> None:
        """From now on, end every host that stays in a function or silent for `STOP_SECONDS`."""
        self._is_stopping = True

    def functions(self, account: Account | None = None) -> list[str]:
        """Describe the functions that execute on the hosts for which one client's runs wait, or those of any client."""
        with self._dispatcher.lock:
            runs = [run for run in self._dispatcher.open.values() if account in (None, run.account)]
            programs = {run.program for run in runs if run.program}
            ranks = {rank for each in programs for rank in each.ranks} & self._dispatcher.members.hosts
        states = self._ask(ranks, batches=1)  # a user is waiting
        lines = [self._describe(rank, state) for rank, state in sorted(states.items()) if not state or state.location]
        return lines if len(lines) <= MAX_NAMED else [*lines[:MAX_NAMED], f"and {len(lines) - MAX_NAMED} more ranks"]

    def _describe(self, rank: int, state: HostState | None) -> str:
        node, island = self._dispatcher.members.contacts[rank].host, self._dispatcher.resources.island_of.get(rank)
        what = f"is in {state.location}" if state else "does not answer: it is stopped, or a function holds the GIL"
        return f"rank {rank} of island {island} on {node} {what}"

    def _ask(self, ranks: Collection[int], batches: int = 0, **request: Any) -> dict[int, HostState | None]:
        """Send a request to hosts, and return their replies, with None for a silent host.

        With `batches`, give up on the remaining hosts after that many times `REPLY_SECONDS`.
        """
        contacts = self._dispatcher.members.contacts
        states: dict[int, HostState | None] = {}

        def ask_host(rank: int) -> None:
            states[rank] = None
            with suppress(OSError):
                if reply := ask(contacts[rank], self._secret, request, REPLY_SECONDS, REPLY_SECONDS):
                    states[rank] = HostState(*reply)

        seconds = REPLY_SECONDS * (batches or 1 + len(ranks) // CONCURRENT_REQUESTS)
        map_within(ask_host, [*ranks], seconds, CONCURRENT_REQUESTS)
        return states.copy()

    def _interrupt(self) -> None:
        """Interrupt the cancelled functions once, and deal with the hosts on which earlier attempts had no effect."""
        dispatcher, resources = self._dispatcher, self._dispatcher.resources
        with dispatcher.lock:
            dispatcher.poll()
            dispatcher.cancelled = [run for run in dispatcher.cancelled if not dispatcher.is_settled(run)]
            last = {run.program: run.number for run in dispatcher.cancelled if run.program}
            hosts = dispatcher.members.hosts
            ranks = {*hosts} if self._is_stopping else {rank for each in last for rank in each.ranks} & hosts
            resources.avoided = {resources.island_of[rank] for rank in ranks if rank in resources.island_of}
        states = self._ask(ranks, cancelled=[(program.number, run) for program, run in last.items()])
        now, stuck = time.monotonic(), {rank: each for rank, each in states.items() if not each or each.is_cancelled}
        self._stuck_since = {rank: self._stuck_since.get(rank, now) for rank in stuck}
        blocked = {
            resources.island_of[rank]: self._describe(rank, state)
            for rank, state in stuck.items()
            if now - self._stuck_since[rank] > BLOCKED_SECONDS and rank in resources.island_of
        }
        for island in blocked.keys() - resources.blocked.keys():
            logger.warning("hpcdist: a cancelled run has not ended; its island gets no new slices: %s", blocked[island])
        with dispatcher.lock:
            resources.blocked = blocked
        patience = STOP_SECONDS if self._is_stopping else watchdog.timeout()
        for rank, state in stuck.items():
            if now - self._stuck_since[rank] > patience:
                self._end_host(rank, state)

    def _end_host(self, rank: int, state: HostState | None) -> None:
        """End a host that is stuck, and recover as from any other loss of a host."""
        dispatcher, reason = self._dispatcher, self._describe(rank, state)
        if rank in dispatcher.links.job:  # its exit would end the controller too
            if self._is_stopping:
                self._abort(reason)
            return
        with dispatcher.lock:
            wanted = {run.program for run in dispatcher.open.values() if not run.cancelled}
            if rank not in dispatcher.members.hosts:
                return
            if not state and any(each and rank in each.ranks for each in wanted):
                return  # a silent host may be in a long function that a client still waits for
        has_exited = self._ask([rank], exits=True).get(rank) is not None
        if not has_exited:
            reason += "; kill its job"
            if self._is_stopping:
                self.left_behind.append(reason)
        logger.warning("hpcdist: removed a host that could not be interrupted: %s", reason)
        with dispatcher.lock:
            dispatcher.members.lose(rank)
            dispatcher.poll()
