"""Hosts that come and go while programs run, and what becomes of the programs and arrays that they had.

An island that leaves ends what is under way there; what comes after that runs elsewhere, where its arrays are carried.
When a host dies, what was under way there begins again elsewhere, if its arrays are left.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from typing import Any, Protocol
from weakref import ref

from hpcdist.controller.messages import SLOT, Kind, Links
from hpcdist.controller.resources import Resources
from hpcdist.controller.runs import NO_NODE, Failure, Held, Kept, Registered, Run
from hpcdist.controller.slot_queue import SlotQueue
from hpcdist.errors import ArgumentError, HostError
from hpcdist.util.listener import Contact


class Runs(Protocol):
    """What is asked of the dispatcher, which says what these are."""

    links: Links
    orders: SlotQueue
    resources: Resources
    lock: Any  # held by who uses the rest
    programs: list[Registered]
    open: dict[int, Run]

    def wait(self, test: Callable[[], object]) -> None:
        """Block until something is so."""

    def is_settled(self, run: Run) -> bool:
        """Whether a run is over."""

    def current(self, program: Registered) -> Registered:
        """A program on the hosts that there are."""

    def hold(self, ranks: Sequence[int]) -> Held:
        """An array that these will have."""


class Members:
    """The hosts of a dispatcher, whose lock is held by who uses this, but for what waits.

    Attributes:
        hosts: Ranks that serve.
        lost: Ranks that have died.
        arrays: All that clients refer to, by their ids.
        contacts: By rank, where those of other jobs find it.
        came: Arrays that have come from other hosts: (rank, number).
        beginning: Whether runs are beginning again, after which it is looked anew where all lies.
    """

    def __init__(self, dispatcher: Runs) -> None:
        self._dispatcher, self._resources, self._links = dispatcher, dispatcher.resources, dispatcher.links
        self.hosts = {rank for ranks in self._resources.islands for rank in ranks}
        self.lost: set[int] = set()
        self.arrays: dict[int, ref[Kept]] = {}
        self.contacts: dict[int, Contact] = {}
        self._coming: dict[range, set[int]] = {}  # by the ranks of a job, those that are here
        self._tied: dict[int, range] = {}  # ranks that die with this one
        self._again: dict[int, Run] = {}  # runs that were under way where a host was lost, and have to begin again
        self.came: set[tuple[int, int]] = set()
        self.beginning = False

    # --- who comes ---

    def welcome(self, rank: int, job: range, contact: Contact, may_lose: bool) -> None:
        """Take in a host of a job that attaches itself; once all are here, they are an island."""
        self.hosts.add(rank)
        self.contacts[rank] = contact
        self._tied[rank] = range(rank, rank + 1) if may_lose else job
        here = self._coming.setdefault(job, set())
        here.add(rank)
        if len(here) == len(job):
            self._resources.add([each for each in job if each in self.hosts])

    def contacts_of(self, ranks: Iterable[int]) -> dict[int, Contact]:
        """Where these can be found, if any may be of another job."""
        return {rank: self.contacts[rank] for rank in ranks if rank in self.contacts}

    # --- who leaves ---

    def drain(self, island: int) -> None:
        """Let an island go when nothing is left there; see `Client.drain`."""
        dispatcher = self._dispatcher
        with dispatcher.lock:
            leaving = self._check_room(island)
            moved = self._resources.remove(leaving)
            old = {each for each in dispatcher.programs if moved.intersection(each.program.graph.devices)}
            for program in old:
                program.outdated = True
        dispatcher.wait(lambda: all(dispatcher.is_settled(run) for run in self._runs_of(old)))
        for each in [*self.arrays.values()]:
            if (array := each()) and not leaving.isdisjoint(array.held.ranks):
                with suppress(HostError):  # which is told to who asks for it
                    array.bring()
        self.let_go(leaving)

    def _check_room(self, island: int) -> set[int]:
        """The ranks of an island, if others can do without it."""
        islands = self._resources.islands
        if not 0 <= island < len(islands) or not islands[island]:
            there = [number for number, ranks in enumerate(islands) if ranks]
            raise ArgumentError(f"there is no island {island} to drain; there are {there}.")
        most = max((len(ranks) for number, ranks in enumerate(islands) if number != island), default=0)
        longest = max((len(each.devices) for each in self._resources.slices_on(islands[island])), default=0)
        if longest > most:
            raise ArgumentError(
                f"island {island} has a slice of {longest} devices, and others have {most} at most: attach one first."
            )
        return {*islands[island]}

    def _runs_of(self, programs: Collection[Registered]) -> list[Run]:
        return [run for run in self._dispatcher.open.values() if run.program in programs]

    def let_go(self, hosts: set[int]) -> None:
        """End hosts; what they say is heard to the end, or others would find it."""
        with self._dispatcher.lock:
            for rank in hosts & self.hosts:
                self._links.send(rank, Kind.END)
        self._dispatcher.wait(lambda: hosts.isdisjoint(self.hosts))

    # --- who dies ---

    def lose(self, rank: int) -> None:
        """Give up the programs that need a lost host, or arrays of such, and note which runs have to begin again."""
        gone = self.hosts.intersection(self._tied.get(rank, (rank,)))
        if not gone:
            return  # it had ended
        self.hosts -= gone
        self.lost |= gone
        if self._links.others:
            for each in gone.difference(self._links.job):
                self._links.others.drop(each)
        moved = self._resources.remove(gone)
        programs = {each for each in self._dispatcher.programs if not each.given_up and _needs(each, moved, gone)}
        again: dict[int, Run] = {}
        known = -1
        while known < len(programs) + len(again):
            known = len(programs) + len(again)
            for run in self._dispatcher.open.values():
                if run.program in programs or any(each.number in again for each in run.needs):
                    again[run.number] = run
                    programs.add(run.program)  # type: ignore[arg-type]  # an open run has one
        for program in programs:
            self.give_up(program)
        self._dispatcher.orders.withdraw(again)
        for run in again.values():
            run.ends, run.failures = {}, []
        self._again |= again

    def give_up(self, program: Registered) -> None:
        """Let hosts forget a program, and what is under way of it."""
        program.outdated = program.given_up = True
        for there in self.hosts & {each for ranks in program.ranks.values() for each in ranks}:
            self._links.send(there, Kind.GIVE_UP, SLOT.pack(program.number))

    def begin_again(self) -> None:
        """Start these runs anew, in their order, where their arguments are still there."""
        if self.beginning or not self._again:
            return
        self.beginning = True
        while self._again:
            run, lost = self._again[min(self._again)], len(self.lost)
            assert run.program
            try:
                self.bring(run.arguments)
                run.program = self._dispatcher.current(run.program)
            except (HostError, ArgumentError) as error:
                run.failures = [Failure(run, NO_NODE, max(self.lost), str(error))]
                run.ends = dict.fromkeys(run.program.ranks, 0)
            if len(self.lost) == lost:  # else a host was lost meanwhile, and it has to begin again again
                del self._again[run.number]
                if not run.failures:
                    self._dispatcher.orders.line_up(run)
        self.beginning = False

    # --- arrays ---

    def bring(self, arrays: Sequence[Kept]) -> None:
        """See that arrays lie where their devices are, once any have moved."""
        epoch = 0
        while epoch < self._resources.epoch and (not self.beginning or not epoch):
            epoch = self._resources.epoch
            for each in arrays:
                each.bring()

    def can_leave(self, run: Run) -> bool:
        """Wait until results of a run can be carried elsewhere; False if a host was lost meanwhile."""
        lost = len(self.lost)

        def has_to_begin() -> bool:
            return len(self.lost) > lost or (self.beginning and run.number in self._again)

        self._dispatcher.wait(lambda: has_to_begin() or (self._dispatcher.is_settled(run) and self._all_know()))
        return not has_to_begin()

    def carry(self, held: Held, sources: Sequence[int], targets: Sequence[int]) -> Held:
        """Let hosts send an array to others, each source its part to the target beside it; returns what it is there."""
        made = self._dispatcher.hold(targets)
        for source, target in zip(sources, targets, strict=True):
            content = pickle.dumps((held.number, made.number, source, target, self.contacts_of((source, target))))
            for rank in {source, target}:
                self._links.send(rank, Kind.CARRY, content)
        return made

    def has_come(self, held: Held, sources: Sequence[int]) -> bool:
        """Wait for an array that hosts send each other; False if one of them is gone."""
        due, hosts = {(rank, held.number) for rank in held.ranks}, {*sources, *held.ranks}
        self._dispatcher.wait(lambda: self.came >= due or not self.hosts >= hosts)
        has_come = self.came >= due
        self.came -= due
        return has_come

    def _all_know(self) -> bool:
        """Whether hosts know of all runs that get their arguments where these were before."""
        return all(
            run.placed or run.number in self._again
            for run in self._dispatcher.open.values()
            if run.program and run.program.outdated
        )


def _needs(program: Registered, moved: set[int], gone: set[int]) -> bool:
    """Whether a program cannot go on without some ranks, from which these devices have moved."""
    has_moved = not program.outdated and not moved.isdisjoint(program.program.graph.devices)
    return has_moved or any(not gone.isdisjoint(ranks) for ranks in program.ranks.values())
