"""Host membership: attaching and draining islands, and recovering from host failures while programs run.

A drained island finishes its runs in flight; its arrays migrate, and later runs execute on the new hosts. When a host
fails, its unfinished runs are restarted on other hosts if their arguments survived.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from typing import Any, Protocol
from weakref import ref

from hpcdist.controller.messages import SLOT, Links, MessageKind
from hpcdist.controller.resources import Resources
from hpcdist.controller.runs import NO_NODE, ArrayHandle, Failure, RegisteredProgram, Run, StoredArray
from hpcdist.controller.slot_queue import SlotQueue
from hpcdist.errors import ArgumentError, HostError
from hpcdist.util.listener import Contact


class DispatcherProtocol(Protocol):
    """The subset of the `Dispatcher` interface that `Members` uses."""

    links: Links
    orders: SlotQueue
    resources: Resources
    lock: Any  # guards the other attributes
    programs: list[RegisteredProgram]
    open: dict[int, Run]

    def wait(self, test: Callable[[], object]) -> None:
        """Process host messages until `test()` is true."""

    def is_settled(self, run: Run) -> bool:
        """Return whether a run and all runs it depends on have finished."""

    def current(self, program: RegisteredProgram) -> RegisteredProgram:
        """Return the program's registration for the current device placement."""

    def hold(self, ranks: Sequence[int]) -> StoredArray:
        """Create the record and ID of an array that will be sent to `ranks`."""


class Members:
    """The set of live hosts, and the logic for attaching, draining and failure recovery.

    Callers must hold the dispatcher's lock, except when calling methods that block.

    Attributes:
        hosts: Ranks that are currently serving.
        lost: Ranks that have failed.
        arrays: Weak references to all live array handles of all clients, by `id`.
        contacts: TCP contact of each rank, for connections from other jobs.
        came: Migrated shards whose arrival was confirmed, as (rank, array ID).
        beginning: Whether runs are being restarted. Array placement is checked again afterwards.
    """

    def __init__(self, dispatcher: DispatcherProtocol) -> None:
        self._dispatcher, self._resources, self._links = dispatcher, dispatcher.resources, dispatcher.links
        self.hosts = {rank for ranks in self._resources.islands for rank in ranks}
        self.lost: set[int] = set()
        self.arrays: dict[int, ref[ArrayHandle]] = {}
        self.contacts: dict[int, Contact] = {}
        self._attaching: dict[range, set[int]] = {}  # ranks of an attaching job -> those registered so far
        self._tied: dict[int, range] = {}  # rank -> all ranks that are lost if it fails
        self._to_restart: dict[int, Run] = {}  # runs interrupted by a host failure and awaiting a restart
        self.came: set[tuple[int, int]] = set()
        self.beginning = False

    # --- attaching ---

    def welcome(self, rank: int, job: range, contact: Contact, may_lose: bool) -> None:
        """Register a host of an attaching job. When all the job's hosts have registered, add them as a new island."""
        self.hosts.add(rank)
        self.contacts[rank] = contact
        self._tied[rank] = range(rank, rank + 1) if may_lose else job
        here = self._attaching.setdefault(job, set())
        here.add(rank)
        if len(here) == len(job):
            self._resources.add([each for each in job if each in self.hosts])

    def contacts_of(self, ranks: Iterable[int]) -> dict[int, Contact]:
        """Return the TCP contacts of the given ranks. The result is empty if no job can attach."""
        return {rank: self.contacts[rank] for rank in ranks if rank in self.contacts}

    # --- draining ---

    def drain(self, island: int) -> None:
        """Finish an island's runs, migrate its arrays and shut down its hosts; see `Client.drain`."""
        dispatcher = self._dispatcher
        with dispatcher.lock:
            leaving = self._check_drainable(island)
            moved = self._resources.remove(leaving)
            old = {each for each in dispatcher.programs if moved.intersection(each.program.graph.devices)}
            for program in old:
                program.outdated = True
        dispatcher.wait(lambda: all(dispatcher.is_settled(run) for run in self._runs_of(old)))
        for each in [*self.arrays.values()]:
            if (array := each()) and not leaving.isdisjoint(array.held.ranks):
                with suppress(HostError):  # raised again when a client uses the array
                    array.bring()
        self.let_go(leaving)

    def _check_drainable(self, island: int) -> set[int]:
        """Return an island's ranks, after checking that it exists and that another island can take its slices."""
        islands = self._resources.islands
        if not 0 <= island < len(islands) or not islands[island]:
            there = [number for number, ranks in enumerate(islands) if ranks]
            raise ArgumentError(f"cannot drain island {island}: the active islands are {there}.")
        most = max((len(ranks) for number, ranks in enumerate(islands) if number != island), default=0)
        longest = max((len(each.devices) for each in self._resources.slices_on(islands[island])), default=0)
        if longest > most:
            raise ArgumentError(
                f"cannot drain island {island}: it has a slice of {longest} devices, but the largest other island has "
                f"{most} hosts. Attach a large enough island first."
            )
        return {*islands[island]}

    def _runs_of(self, programs: Collection[RegisteredProgram]) -> list[Run]:
        return [run for run in self._dispatcher.open.values() if run.program in programs]

    def let_go(self, hosts: set[int]) -> None:
        """Send END to the hosts and wait for their END, so that no unread message is left for a later receiver."""
        with self._dispatcher.lock:
            for rank in hosts & self.hosts:
                self._links.send(rank, MessageKind.END)
        self._dispatcher.wait(lambda: hosts.isdisjoint(self.hosts))

    # --- failure recovery ---

    def lose(self, rank: int) -> None:
        """Handle a host failure: remap its slices, discard the affected programs, and mark their runs for restart.

        Runs that depend on the results of an affected run are restarted too.
        """
        gone = self.hosts.intersection(self._tied.get(rank, (rank,)))
        if not gone:
            return  # the host had already shut down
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
                    programs.add(run.program)  # type: ignore[arg-type]  # never None for an open run
        for program in programs:
            self.give_up(program)
        self._dispatcher.orders.withdraw(again)
        for run in again.values():
            run.ends, run.failures = {}, []
        self._to_restart |= again

    def give_up(self, program: RegisteredProgram) -> None:
        """Tell the hosts to discard a program and its unfinished runs."""
        program.outdated = program.given_up = True
        for there in self.hosts & {each for ranks in program.ranks.values() for each in ranks}:
            self._links.send(there, MessageKind.GIVE_UP, SLOT.pack(program.number))

    def begin_again(self) -> None:
        """Restart the runs interrupted by a host failure, in submission order. Fail runs whose arguments were lost."""
        if self.beginning or not self._to_restart:
            return
        self.beginning = True
        while self._to_restart:
            run, lost = self._to_restart[min(self._to_restart)], len(self.lost)
            assert run.program
            try:
                self.bring(run.arguments)
                run.program = self._dispatcher.current(run.program)
            except (HostError, ArgumentError) as error:
                run.failures = [Failure(run, NO_NODE, max(self.lost), str(error))]
                run.ends = dict.fromkeys(run.program.ranks, 0)
            if len(self.lost) == lost:  # otherwise another host failed meanwhile, so retry this run
                del self._to_restart[run.number]
                if not run.failures:
                    self._dispatcher.orders.line_up(run)
        self.beginning = False

    # --- arrays ---

    def bring(self, arrays: Sequence[ArrayHandle]) -> None:
        """Migrate the arrays to the current hosts of their devices, repeating if devices are remapped meanwhile."""
        epoch = 0
        while epoch < self._resources.epoch and (not self.beginning or not epoch):
            epoch = self._resources.epoch
            for each in arrays:
                each.bring()

    def can_leave(self, run: Run) -> bool:
        """Wait until a run's results can be migrated. Return False if a host fails or the run must restart first."""
        lost = len(self.lost)

        def has_to_begin() -> bool:
            return len(self.lost) > lost or (self.beginning and run.number in self._to_restart)

        self._dispatcher.wait(
            lambda: has_to_begin() or (self._dispatcher.is_settled(run) and self._outdated_runs_dispatched())
        )
        return not has_to_begin()

    def carry(self, held: StoredArray, sources: Sequence[int], targets: Sequence[int]) -> StoredArray:
        """Start migrating an array, shard i from `sources[i]` to `targets[i]`, and return the record of the copy."""
        made = self._dispatcher.hold(targets)
        for source, target in zip(sources, targets, strict=True):
            content = pickle.dumps((held.number, made.number, source, target, self.contacts_of((source, target))))
            for rank in {source, target}:
                self._links.send(rank, MessageKind.CARRY, content)
        return made

    def has_come(self, held: StoredArray, sources: Sequence[int]) -> bool:
        """Wait for an array migration to complete. Return False if a source or target host is lost first."""
        due, hosts = {(rank, held.number) for rank in held.ranks}, {*sources, *held.ranks}
        self._dispatcher.wait(lambda: self.came >= due or not self.hosts >= hosts)
        has_come = self.came >= due
        self.came -= due
        return has_come

    def _outdated_runs_dispatched(self) -> bool:
        """Return whether every run that uses an outdated placement has been sent to its hosts or awaits a restart."""
        return all(
            run.placed or run.number in self._to_restart
            for run in self._dispatcher.open.values()
            if run.program and run.program.outdated
        )


def _needs(program: RegisteredProgram, moved: set[int], gone: set[int]) -> bool:
    """Return whether a program uses any of the failed ranks `gone` or any of the remapped devices `moved`."""
    has_moved = not program.outdated and not moved.isdisjoint(program.program.graph.devices)
    return has_moved or any(not gone.isdisjoint(ranks) for ranks in program.ranks.values())
