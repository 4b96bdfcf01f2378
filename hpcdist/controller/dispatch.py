"""The controller's side of programs: hosts get them once; runs are started, and waited for.

To run a program takes one short message to each host, whatever it consists of, sent to all at the same time: they find
out by themselves when data are there.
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
from hpcdist.controller.messages import BITS, MOST, PASSED, SLOT, Kind, Links, words
from hpcdist.controller.runs import Failure, Held, Kept, Line, Registered, Run
from hpcdist.controller.scheduler import Account
from hpcdist.controller.slot_queue import SlotQueue
from hpcdist.controller.trace import Program
from hpcdist.errors import ArgumentError
from hpcdist.graph.graph import Compute
from hpcdist.simulate.timeline import COMPUTES, Event
from hpcdist.transport.keyed import Key
from hpcdist.util import watchdog
from hpcdist.util.backoff import Backoff

UNHEARD = 16  # programs that are started before the controller looks for messages
LOOK = 5e-4  # seconds between two looks at messages, at most, ...
TURN = 2.5e-4  # ... and on average where several threads wait
WAITING = 256  # programs of a client that wait for slots, before it has to wait itself


class Dispatcher:
    """What all clients share. Several threads may use it.

    Attributes:
        lock: Held by who uses it.
        members: Hosts that come and go.
        ledger: What they keep in memory, if that has a limit.
        causes: Failures that have no earlier cause.
        programs: All that hosts were ever sent.
        open: Runs that are not settled, by number, in order.
    """

    def __init__(self, links: Links, orders: SlotQueue, memory: int | None = None) -> None:
        self.links, self.orders, self.resources = links, orders, orders.resources
        self.lock = RLock()
        self.causes: list[Failure] = []
        self.programs: list[Registered] = []
        self.open: dict[int, Run] = {}
        self.members = Members(self)
        self.ledger = Ledger(self.resources, memory) if memory else None
        self._runs = 0
        self._waiters: list[None] = []  # one for each, as `append` and `pop` need no lock
        self._calls: dict[int, list[tuple[str, int, int, float, float]]] = {}  # by rank, for the timeline

    # --- what clients ask for ---

    def register(self, program: Program) -> Registered:
        """Send a program to its hosts.

        Raises:
            ArgumentError: it cannot be sent, or its devices are gone.
        """
        graph, where = program.graph, self.resources
        if len(program.results) > MOST:
            raise ArgumentError(f"{graph.name} returns {len(program.results)} arrays; {MOST} are the most.")
        functions = [node for node in graph.nodes if isinstance(node, Compute)]
        with self.lock:
            ranks = sorted({*where.ranks_of(graph.devices)})
            there = {node.number: where.islands_with(node.devices) for node in functions}
            islands = sorted({where.island_of[rank] for rank in ranks})
            made = Registered(
                len(self.programs),
                program,
                {island: [rank for rank in ranks if where.island_of[rank] == island] for island in islands},
                {island: [number for number in there if island in there[number]] for island in islands},
                [[where.rank_of[device] for device in spec.form.layout.ranks] for spec in program.specs],
            )
            try:
                content = pickle.dumps((made.number, program, where.rank_of, self.members.contacts_of(ranks)))
            except (pickle.PicklingError, AttributeError, TypeError) as error:
                raise ArgumentError(f"{graph.name} cannot be sent to hosts: {error}") from error
            self.programs.append(made)
            for rank in ranks:
                self.links.send(rank, Kind.PROGRAM, content)
        return made

    def current(self, program: Registered) -> Registered:
        """A program on the hosts that there are."""
        while program.outdated:
            program.next = program.next or self.register(program.program)
            program = program.next
        return program

    def prepare(self, account: Account, arguments: Sequence[Kept]) -> None:
        """Wait until a client has not too many programs that wait for slots, and arrays lie where they are needed."""
        if self.orders.waiting[account] >= WAITING:
            self.wait(lambda: self.orders.waiting[account] < WAITING)
        for run in (each.held.run for each in arguments):
            if run.account is not account and not run.settled:  # only the runs of one client keep their order
                self.wait(partial(self.is_settled, run))
        self.members.bring(arguments)

    @contextmanager
    def admitted(self, what: str, wanted: Sequence[Bytes]) -> Iterator[list[Reservation]]:
        """Reserve memory, all or none, and hold the lock; blocks while runs are under way whose end may make room.

        A run has its memory before its ticket, so none waits for room while others wait for it.

        Raises:
            MemoryError: there is none, and nothing is under way.
        """
        ledger = self.ledger
        assert ledger
        with self.when(lambda: not (self.open and ledger.lack(wanted))):
            if lack := ledger.lack(wanted):
                raise MemoryError(f"{what} needs {lack}: let go of arrays, close clients, or take more devices.")
            yield [*map(ledger.reserve, wanted)]

    def submit(self, account: Account, program: Registered, arguments: Sequence[Kept], call: Sequence[Line]) -> Run:
        """Start a program as soon as its turn comes."""
        with self.lock:
            if self._runs % UNHEARD == 0:  # each look at messages may cost a time slice where ranks share cores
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

    def send(self, parts: Mapping[int, NDArray]) -> Held:
        """Send an array: to each rank its part."""
        with self.lock:
            self.orders.drop()
            held = self.hold([*parts])
            for rank, part in parts.items():
                self.links.send(rank, Kind.EXPECT, words([held.number]))
                self.links.post(part, rank, held.number)
        return held

    def hold(self, ranks: Sequence[int]) -> Held:
        """An array that these will have, and that is no result of a program."""
        run = self._new()
        run.settle()
        return Held(run, run.number << BITS, ranks)

    def wait(self, test: Callable[[], object]) -> None:
        """Block until something is so, while others go on."""
        patience = Backoff(longest=LOOK)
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
                    if len(self._waiters) > 1:  # each looks on behalf of all
                        time.sleep(TURN * len(self._waiters))
                    elif heard:
                        patience.renew()
                    else:
                        patience.rest()
        finally:
            self._waiters.pop()

    @contextmanager
    def when(self, test: Callable[[], object]) -> Iterator[None]:
        """Hold the lock once something is so. After `wait` alone, another thread may have changed that already."""
        while True:
            with self.lock:
                if test():
                    yield
                    return
            self.wait(test)

    def close(self, programs: Container[Program], arrays: Iterable[Kept]) -> None:
        """Let hosts forget programs and arrays, once the runs are over that may use them."""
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
        """Whether a run is over, and all that it needs."""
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
        """The last calls of functions on all hosts; in seconds from the first on."""
        with self.lock:
            self._calls.clear()
            hosts = {*self.members.hosts}
            for rank in hosts:
                self.links.send(rank, Kind.CALLS)
        with self.when(lambda: self._calls.keys() >= hosts & self.members.hosts):
            calls = [(rank, *call) for rank, found in self._calls.items() for call in found]
        first = min((began for *_, began, _ in calls), default=0.0)
        return [
            Event(rank, name, COMPUTES, Key(0, run, node, 0, 0, 0, rank), began - first, ended - first)
            for rank, name, run, node, began, ended in sorted(calls, key=lambda call: call[-2])
        ]

    def end(self) -> None:
        """Wait until all is done, and let hosts go; what they say is heard to the end, or others would find it."""
        self.wait(lambda: not self.open)
        while self.members.hosts:  # some may come meanwhile
            self.members.let_go({*self.members.hosts})

    # --- what hosts are told, and say ---

    def listen(self) -> bool:
        """Take in what hosts say; whether there was anything."""
        heard = False
        while found := self.links.receive():
            rank, kind, content = found
            heard = True
            if kind == Kind.DONE:
                self.orders.passed[rank], self.orders.over[rank] = PASSED.unpack(content)
            elif kind == Kind.LOST:
                self.members.lose(rank)
            elif kind == Kind.END:
                self.members.hosts.discard(rank)
            elif kind == Kind.CAME:
                self.members.came.add((rank, SLOT.unpack(content)[0]))
            elif kind == Kind.HERE:
                self.members.welcome(rank, *pickle.loads(content))
            else:
                self._note(rank, kind, pickle.loads(content))
        while self.open and self.is_settled(next(iter(self.open.values()))):
            pass
        return heard

    def _note(self, rank: int, kind: int, content: Any) -> None:
        if kind == Kind.CALLS:
            self._calls[rank] = content
        elif kind == Kind.TOOK:
            self.programs[content[0]].seconds = content[1]
        elif run := self.open.get(content[0]):  # else it was begun again, and is over without this host
            if kind == Kind.ROWS:
                run.rows[rank] = content[1]
            else:
                run.failures.append(Failure(run, content[1], rank, content[2]))
