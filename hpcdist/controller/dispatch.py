"""Dispatch of traced programs: send each to its hosts once, then start executions and track their completion.

Starting a run (one execution of a program) takes one short message per host, regardless of the size of the program. The
messages go to all hosts in parallel, and each host detects by itself when its inputs have arrived.
"""

from __future__ import annotations

import pickle
import time
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from threading import RLock
from typing import Any

from numpy.typing import NDArray

from hpcdist.controller.members import Members
from hpcdist.controller.memory import Bytes, Ledger, Reservation
from hpcdist.controller.messages import MAX_RESULTS, PASSED, RESULT_BITS, SLOT, Links, MessageKind, words
from hpcdist.controller.runs import ArrayHandle, Failure, Line, RegisteredProgram, Run, StoredArray
from hpcdist.controller.scheduler import Account
from hpcdist.controller.slot_queue import SlotQueue
from hpcdist.controller.trace import Program
from hpcdist.errors import ArgumentError
from hpcdist.graph.graph import Compute
from hpcdist.simulate.timeline import COMPUTES, Event
from hpcdist.transport.keyed import Key
from hpcdist.util import watchdog
from hpcdist.util.backoff import Backoff

RUNS_PER_POLL = 16  # runs submitted between two polls for host messages
MAX_POLL_INTERVAL = 5e-4  # maximum polling interval in seconds
SHARED_POLL_INTERVAL = 2.5e-4  # average polling interval in seconds, over all threads, when several threads wait
MAX_QUEUED_RUNS = 256  # queued runs per client at which further submissions block


class Dispatcher:
    """The controller's state, shared by all client threads. It sends programs to hosts and tracks their execution.

    Args:
        links: Connections to the hosts.
        orders: Queue of runs that wait for slots.
        memory: Memory limit per host in bytes, or None for no limit.

    Attributes:
        lock: Guards all of the dispatcher's state.
        members: Host membership and failure recovery.
        ledger: Memory accounting, or None if there is no memory limit.
        causes: Root-cause failures, that is, failures not caused by an earlier one.
        programs: All programs ever sent to hosts, indexed by program number.
        open: Runs that have not settled, by run number, in submission order.
    """

    def __init__(self, links: Links, orders: SlotQueue, memory: int | None = None) -> None:
        self.links, self.orders, self.resources = links, orders, orders.resources
        self.lock = RLock()
        self.causes: list[Failure] = []
        self.programs: list[RegisteredProgram] = []
        self.open: dict[int, Run] = {}
        self.members = Members(self)
        self.ledger = Ledger(self.resources, memory) if memory else None
        self._runs = 0
        self._waiters: list[None] = []  # one entry per waiting thread; `append` and `pop` need no lock
        self._calls: dict[int, list[tuple[str, int, int, float, float]]] = {}  # by rank, for the timeline

    # --- client requests ---

    def register(self, program: Program) -> RegisteredProgram:
        """Send a traced program to the hosts that will execute it, and return the controller's record of it.

        Raises:
            ArgumentError: The program has too many results, cannot be pickled, or uses a device that has no host.
        """
        graph, where = program.graph, self.resources
        if len(program.results) > MAX_RESULTS:
            raise ArgumentError(
                f"a program may return at most {MAX_RESULTS} arrays; {graph.name} returns {len(program.results)}."
            )
        functions = [node for node in graph.nodes if isinstance(node, Compute)]
        with self.lock:
            ranks = sorted({*where.ranks_of(graph.devices)})
            there = {node.number: where.islands_with(node.devices) for node in functions}
            islands = sorted({where.island_of[rank] for rank in ranks})
            made = RegisteredProgram(
                len(self.programs),
                program,
                {island: [rank for rank in ranks if where.island_of[rank] == island] for island in islands},
                {island: [number for number in there if island in there[number]] for island in islands},
                [[where.rank_of[device] for device in spec.form.layout.ranks] for spec in program.specs],
            )
            try:
                content = pickle.dumps((made.number, program, where.rank_of, self.members.contacts_of(ranks)))
            except (pickle.PicklingError, AttributeError, TypeError) as error:
                raise ArgumentError(f"{graph.name} cannot be pickled for sending to the hosts: {error}") from error
            self.programs.append(made)
            for rank in ranks:
                self.links.send(rank, MessageKind.PROGRAM, content)
        return made

    def current(self, program: RegisteredProgram) -> RegisteredProgram:
        """Return an up-to-date record of a program, resending the program if its devices moved to other hosts."""
        while program.outdated:
            program.next = program.next or self.register(program.program)
            program = program.next
        return program

    def prepare(self, account: Account, arguments: Sequence[ArrayHandle]) -> None:
        """Block until the client that owns `account` may submit another program execution on the arrays `arguments`.

        Waits for space in the client's queue and for arguments that other clients are still computing, then migrates
        arguments whose devices were remapped.
        """
        if self.orders.waiting[account] >= MAX_QUEUED_RUNS:
            self.wait(lambda: self.orders.waiting[account] < MAX_QUEUED_RUNS)
        for run in (each.held.run for each in arguments):
            if run.account is not account and not run.settled:  # only the runs of one client keep their order
                self.wait(partial(self.is_settled, run))
        self.members.bring(arguments)

    @contextmanager
    def admitted(self, what: str, wanted: Sequence[Bytes]) -> Iterator[list[Reservation]]:
        """Reserve host memory for all requests in `wanted` at once, and yield the reservations with the lock held.

        Blocks while memory is short and unfinished program executions may still free some. An execution reserves its
        memory before it is scheduled, so it never waits for memory while other executions wait for it.

        Raises:
            MemoryError: Memory is short and nothing is executing. The message names the request as `what`.
        """
        ledger = self.ledger
        assert ledger
        with self.when(lambda: not (self.open and ledger.lack(wanted))):
            if lack := ledger.lack(wanted):
                raise MemoryError(f"{what} needs {lack}: delete arrays, close clients, or use more devices.")
            yield [*map(ledger.reserve, wanted)]

    def submit(
        self, account: Account, program: RegisteredProgram, arguments: Sequence[ArrayHandle], call: Sequence[Line]
    ) -> Run:
        """Queue one execution of a program with the scheduler and return its record, without waiting for it.

        `account` identifies the submitting client, and `call` is the client's call stack for error messages.
        """
        with self.lock:
            if self._runs % RUNS_PER_POLL == 0:  # poll rarely: a poll can cost a time slice when ranks share cores
                self.listen()
            self.members.begin_again()
            self.members.bring(arguments)
            needs = [each.held.run for each in arguments if each.held.run.cause or not each.held.run.settled]
            run = self._new(self.current(program), account, arguments, call, needs)
            self.open[run.number] = run
            self.orders.line_up(run)
            self.orders.give()
        return run

    def _new(self, *what: object) -> Run:
        self._runs += 1
        return Run(self._runs - 1, *what)  # type: ignore[arg-type]

    def send(self, parts: Mapping[int, NDArray]) -> StoredArray:
        """Send each rank in `parts` its shard of a new array, and return the controller's record of that array."""
        with self.lock:
            self.orders.drop()
            held = self.hold([*parts])
            for rank, part in parts.items():
                self.links.send(rank, MessageKind.EXPECT, words([held.number]))
                self.links.post(part, rank, held.number)
        return held

    def hold(self, ranks: Sequence[int]) -> StoredArray:
        """Allocate an ID and a record for an array that will be sent to `ranks` instead of computed by a program."""
        run = self._new()
        run.settle()
        return StoredArray(run, run.number << RESULT_BITS, ranks)

    def wait(self, test: Callable[[], object]) -> None:
        """Process host messages and dispatch queued work until `test()` is true.

        The dispatcher's lock is released between polls, so that other client threads can proceed.
        """
        patience = Backoff(longest=MAX_POLL_INTERVAL)
        self._waiters.append(None)
        try:
            with watchdog.waiting(self.orders.describe):
                while True:
                    with self.lock:
                        heard = self.listen()
                        self.members.begin_again()
                        self.orders.give()
                        if test():
                            return
                    if len(self._waiters) > 1:  # every thread polls on behalf of all, so each can poll less often
                        time.sleep(SHARED_POLL_INTERVAL * len(self._waiters))
                    elif heard:
                        patience.renew()
                    else:
                        patience.rest()
        finally:
            self._waiters.pop()

    @contextmanager
    def when(self, test: Callable[[], object]) -> Iterator[None]:
        """Wait until `test()` is true, then enter the `with` block while holding the dispatcher's lock.

        No other thread can therefore invalidate the condition before the block runs.
        """
        while True:
            with self.lock:
                if test():
                    yield
                    return
            self.wait(test)

    def close(self, programs: Container[Program], arrays: Iterable[ArrayHandle]) -> None:
        """Wait for all submitted work to finish, then tell the hosts to free the given programs and arrays."""
        with self.lock:
            runs = [*self.open.values()]
        self.wait(lambda: all(map(self.is_settled, runs)))
        with self.lock:
            for each in self.programs:
                if each.program in programs and not each.given_up:
                    self.members.give_up(each)
            for array in arrays:
                self.members.arrays.pop(id(array), None)
                self.orders.unneeded.append(array.held)
            self.orders.drop()

    def is_settled(self, run: Run) -> bool:
        """Return whether a program execution and all executions that produce its inputs have finished.

        As a side effect, those that have finished are recorded as finished and release their arguments.
        """
        waiting = [run]
        while waiting:
            last = waiting[-1]
            if needs := [each for each in last.needs if not each.settled]:
                waiting += needs
            elif last.settled or self.orders.are_over(last):
                if not last.settled:
                    self._settle(last)
                waiting.pop()
            else:
                return False
        return True

    def _settle(self, run: Run) -> None:
        run.settle()
        del self.open[run.number]
        if run.cause and run.cause.run is run:
            self.causes.append(run.cause)

    def timeline(self) -> list[Event]:
        """Collect the recent function calls from all hosts, with times in seconds since the earliest call."""
        with self.lock:
            self._calls.clear()
            hosts = {*self.members.hosts}
            for rank in hosts:
                self.links.send(rank, MessageKind.CALLS)
        with self.when(lambda: self._calls.keys() >= hosts & self.members.hosts):
            calls = [(rank, *call) for rank, found in self._calls.items() for call in found]
        first = min((began for *_, began, _ in calls), default=0.0)
        return [
            Event(rank, name, COMPUTES, Key(0, run, node, 0, 0, 0, rank), began - first, ended - first)
            for rank, name, run, node, began, ended in sorted(calls, key=lambda call: call[-2])
        ]

    def end(self) -> None:
        """Wait for all submitted work to finish, then shut down the hosts and consume their remaining messages."""
        self.wait(lambda: not self.open)
        while self.members.hosts:  # more hosts may attach during shutdown
            self.members.let_go({*self.members.hosts})

    # --- messages from hosts ---

    def listen(self) -> bool:
        """Process all pending messages from hosts, and return whether there were any."""
        heard = False
        while found := self.links.receive():
            rank, kind, content = found
            heard = True
            if kind == MessageKind.DONE:
                self.orders.passed[rank], self.orders.over[rank] = PASSED.unpack(content)
            elif kind == MessageKind.LOST:
                self.members.lose(rank)
            elif kind == MessageKind.END:
                self.members.hosts.discard(rank)
            elif kind == MessageKind.CAME:
                self.members.came.add((rank, SLOT.unpack(content)[0]))
            elif kind == MessageKind.HERE:
                self.members.welcome(rank, *pickle.loads(content))
            else:
                self._note(rank, kind, pickle.loads(content))
        while self.open and self.is_settled(next(iter(self.open.values()))):
            pass
        return heard

    def _note(self, rank: int, kind: int, content: Any) -> None:
        if kind == MessageKind.CALLS:
            self._calls[rank] = content
        elif kind == MessageKind.TOOK:
            self.programs[content[0]].seconds = content[1]
        elif run := self.open.get(content[0]):  # otherwise the run was restarted and finished without this host
            if kind == MessageKind.ROWS:
                run.rows[rank] = content[1]
            else:
                run.failures.append(Failure(run, content[1], rank, content[2]))
