"""A host: keeps its shards of arrays, and runs its part of programs, function after function, as it is told to.

It hears of a run before its data are there, so that it can prepare: it takes messages that other hosts send, while its
own functions wait for their turn.
"""

from __future__ import annotations

import pickle
import time
from collections import deque
from collections.abc import Callable, Hashable
from typing import Any

from mpi4py import MPI

from hpcdist.controller.host_program import HostProgram, Run, Shard, Turn
from hpcdist.controller.messages import BITS, CONTROLLER, FETCHED, HEAD, PASSED, SLOT, Kind, Links, numbers
from hpcdist.mpi.failures import is_failure
from hpcdist.util.backoff import Backoff
from hpcdist.util.watchdog import WATCHDOG

QUIET = 5e-4  # seconds for which a host goes on with what it has, without a word and without looking for messages
BUSY = 2e-2  # the same while more than half of its turns are left


class Host:
    """What a rank does that is told by the controller what to do."""

    def __init__(self, links: Links) -> None:
        self.links = links
        self.shards: dict[int, Shard] = {}
        self.order: deque[Turn] = deque()
        self._parts: dict[int, HostProgram] = {}  # by program
        self._busy: dict[HostProgram, None] = {}  # those that have runs, in the order in which they got them
        self._expected: dict[int, Shard] = {}
        self._carried: set[int] = set()  # of these, the ones that another host sends
        self._wanted: list[tuple[Shard, int, int]] = []  # with what number, and by whom
        self._slot = 0  # that this host was given
        self._told = 0, 0  # how far it has told to be
        self._over = False
        self._reactions: dict[int, Callable[[bytes], None]] = {
            Kind.RUN: self._run,
            Kind.PROGRAM: self._keep,
            Kind.EXPECT: self._expect,
            Kind.FETCH: self._fetch,
            Kind.CARRY: self._carry,
            Kind.DROP: lambda content: self._drop([*numbers(content)]),
            Kind.GIVE_UP: self._give_up,
            Kind.CALLS: self._tell_calls,
            Kind.END: self._end,
        }
        WATCHDOG.watch(self)

    def serve(self) -> None:
        """Do what the controller says until it says that this is the end, and nothing is under way any more."""
        patience, looked, backlog = Backoff(longest=QUIET), 0.0, 0
        while self._busy or self._wanted or not self._over:
            if moved := self._go_on():
                patience.renew()
                if time.perf_counter() - looked < (BUSY if 2 * len(self.order) > backlog else QUIET):
                    continue  # each look at messages may cost a time slice where ranks share cores
            self._tell_progress()
            if self._listen():
                patience.renew()
            elif not moved:
                patience.rest()
            looked, backlog = time.perf_counter(), len(self.order)
        for part in self._parts.values():
            part.bound.free()
        self.links.send(CONTROLLER, Kind.END)

    def _listen(self) -> bool:
        """React to all messages; whether there were any."""
        heard = False
        while found := self.links.receive():
            rank, kind, content = found
            if kind == Kind.LOST:
                self._miss(rank)
            else:
                self._reactions[kind](content)
            heard = True
        return heard

    def _miss(self, rank: int) -> None:
        """Go on without another host, as the controller will say how."""
        if rank == CONTROLLER and not self._over:
            raise ConnectionResetError(f"the controller is gone, and rank {self.links.rank} has nobody to work for.")

    def _go_on(self) -> bool:
        """Whether anything has moved."""
        moved = False
        for part in [*self._busy]:
            try:
                moved |= part.go_on()
            except MPI.Exception as error:
                if not is_failure(error):
                    raise
            if not part.runs:
                del self._busy[part]
        if self._expected:
            self._take_mail()
        if self._wanted:
            self._answer()
        return moved

    def _tell_progress(self) -> None:
        """How far it is, if that is news."""
        passed = self.order[0].slot if self.order else self._slot
        over = min([passed, *(part.ends[0] for part in self._busy if part.ends)])
        if (passed, over) != self._told:
            self._told = passed, over
            self.links.send(CONTROLLER, Kind.DONE, PASSED.pack(passed, over))

    # --- messages ---

    def _keep(self, content: bytes) -> None:
        number, program, placement, contacts = pickle.loads(content)
        if self.links.others:
            self.links.others.meet(contacts)
        self._parts[number] = HostProgram(number, program, placement, self.links.transport, self.order, self._tell)

    def _tell(self, kind: Kind, content: Any) -> None:
        self.links.send(CONTROLLER, kind, pickle.dumps(content))

    def _run(self, content: bytes) -> None:
        number, stop, run, slot = HEAD.unpack_from(content)
        part, arrays = self._parts[number], [*numbers(content[HEAD.size :])]
        program = part.program
        if run != part.newest:
            results = [(name, Shard()) for name in program.results]
            self.shards |= {
                run << BITS | place: shard for place, (name, shard) in enumerate(results) if name in part.holds
            }
            given = zip(program.inputs, arrays, strict=False)
            arguments = {name: self.shards[array] for name, array in given if name in part.holds}
            part.add(Run(run, arguments, [each for each in results if each[0] in part.holds]))
            self._busy[part] = None
            arrays = arrays[len(program.inputs) :]
        part.allow(stop, self._slot)
        self._slot = slot
        self._drop(arrays)

    def _give_up(self, content: bytes) -> None:
        """Forget a program, and the runs that are under way, with what they would have returned."""
        part = self._parts.pop(*SLOT.unpack(content))
        never = {shard for run in part.runs for _, shard in run.results}
        self.shards = {number: shard for number, shard in self.shards.items() if shard not in never}
        self._wanted = [each for each in self._wanted if each[0] not in never]
        self._busy.pop(part, None)
        left = [turn for turn in self.order if turn.part is not part]
        self.order.clear()
        self.order.extend(left)
        part.bound.free()

    def _tell_calls(self, _: bytes) -> None:
        zero = time.time() - time.perf_counter()
        found = []
        for part in self._parts.values():
            graph = part.program.graph
            found += [
                (f"{graph.nodes[node].name} of {graph.name}", run, node, zero + began, zero + ended)
                for run, node, began, ended in part.calls
            ]
        self._tell(Kind.CALLS, found)

    def _end(self, _: bytes) -> None:
        self._over = True

    def _drop(self, dropped: list[int]) -> None:
        for number in dropped:
            self.shards.pop(number, None)

    def _expect(self, content: bytes) -> None:
        for number in numbers(content):
            self.shards[number] = self._expected[number] = Shard()

    def _fetch(self, content: bytes) -> None:
        number, name = FETCHED.unpack(content)
        if number in self.shards:  # or a run was given up that was to make it
            self._wanted.append((self.shards[number], name, CONTROLLER))

    def _carry(self, content: bytes) -> None:
        """Send a part of an array to another host, or expect one from there."""
        number, name, source, target, contacts = pickle.loads(content)
        if self.links.others:
            self.links.others.meet(contacts)
        if self.links.rank == source:
            self._wanted.append((self.shards[number], name, target))
        if self.links.rank == target:
            self.links.expect_from(source)
            self.shards[name] = self._expected[name] = Shard()
            self._carried.add(name)

    def _take_mail(self) -> None:
        self.links.mail.look()
        for number in [number for number in self._expected if self.links.mail.has(number)]:
            array = self.links.mail.take(number)
            array.flags.writeable = False
            self._expected.pop(number).array = array
            if number in self._carried:
                self._carried.remove(number)
                self.links.send(CONTROLLER, Kind.CAME, SLOT.pack(number))

    def _answer(self) -> None:
        for shard, name, rank in self._wanted:
            if shard.array is not None:
                self.links.post(shard.array, rank, name)
        self._wanted = [each for each in self._wanted if each[0].array is None]

    # --- for the watchdog ---

    def progress(self) -> Hashable | None:
        """How far it is; None if it has nothing to do."""
        return (self._slot, self._told, self.order[0].part.called) if self.order else None

    def describe(self) -> str:
        """What it waits for."""
        if not self.order:
            return "nothing"
        part, _, slot = self.order[0]
        graph, run = part.program.graph, next(iter(part.runs), None)
        function = graph.nodes[part.functions[part.called % len(part.functions)]].name
        where = f"rank {self.links.rank} is at slot {slot}, for {function} of {graph.name}"
        return f"{where} (run {run and run.number}): {part.bound.describe()}"
