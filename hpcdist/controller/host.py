"""The host side of the controller runtime: store array shards and execute programs in the order the controller sets.

A host is told about a program execution before its inputs exist. It can therefore receive data from other hosts while
its own functions still wait to be scheduled.
"""

from __future__ import annotations

import gc
import os
import pickle
import time
from collections import deque
from collections.abc import Callable, Hashable
from contextlib import suppress

from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.controller.fan_out import Branch, Relay
from hpcdist.controller.host_program import HostProgram, HostRun, Shard, Turn
from hpcdist.controller.messages import (
    CONTROLLER,
    FETCHED,
    HEAD,
    RESULT_BITS,
    SKIPPED,
    SLOT,
    Links,
    MessageKind,
    numbers,
)
from hpcdist.controller.running_function import RunningFunction
from hpcdist.controller.trace import digest_of
from hpcdist.device.accelerator import Accelerator, trim
from hpcdist.device.transfers import on_host
from hpcdist.mpi.failures import is_failure
from hpcdist.util.backoff import Backoff
from hpcdist.util.host.allocator import return_freed_memory
from hpcdist.util.watchdog import WATCHDOG

QUIET = 5e-4  # seconds for which a working host neither reports progress nor polls for control messages
BUSY = 6e-2  # replaces QUIET while more than half of the turns queued at the last poll remain
IDLE, IDLE_POLL_INTERVAL = 0.5, 5e-3  # seconds without work after which a host polls only at this interval


class Host:
    """Event loop and state of a host, a rank that executes commands from the controller.

    Args:
        links: Connections to the controller and to other hosts.
        accelerator: The GPU in whose memory the host keeps arrays, or None for host memory.
    """

    def __init__(self, links: Links, accelerator: Accelerator | None = None) -> None:
        self.links, self._accelerator, self._relay = links, accelerator, Relay(links)
        self._has_own_core = links.local_hosts <= (os.cpu_count() or 1)
        self._branch: Branch  # the gang of the command that is being handled
        self.shards: dict[int, Shard] = {}
        self.order: deque[Turn] = deque()
        self._programs: dict[int, HostProgram] = {}  # by program number
        self._busy: dict[HostProgram, None] = {}  # programs with pending runs, as an ordered set
        self._expected: dict[int, Shard] = {}
        self._carried: set[int] = set()  # IDs of the expected arrays that are migrating from another host
        self._wanted: list[tuple[Shard, int, int, bool]] = []  # shards to send: (shard, mailbox ID, destination rank)
        self._slot = 0  # slot after the last one granted to this host
        self._reported = 0, 0  # this host's progress at its last report
        self._over = self._has_garbage = False
        self._handlers: dict[int, Callable[[bytes], None]] = {
            MessageKind.RUN: self._run,
            MessageKind.PROGRAM: self._register,
            MessageKind.EXPECT: self._expect,
            MessageKind.FETCH: self._fetch,
            MessageKind.DIGEST: lambda content: self._fetch(content, as_digest=True),
            MessageKind.CARRY: self._carry,
            MessageKind.DROP: lambda content: self._drop([*numbers(content)]),
            MessageKind.GIVE_UP: self._give_up,
            MessageKind.SKIP: self._skip,
            MessageKind.CALLS: self._report_calls,
            MessageKind.END: self._end,
        }
        self._function = RunningFunction(links.rank, self.order, self._programs)
        WATCHDOG.watch(self)

    def serve(self) -> None:
        """Execute the controller's commands until it orders a shutdown and all pending work is complete."""
        with self._function.reachable(self.links.others):
            self._serve()

    def _serve(self) -> None:
        patience, looked, backlog = Backoff(longest=QUIET), 0.0, 0
        worked = time.perf_counter()
        while self._busy or self._wanted or not self._over:
            if moved := self._advance():
                patience.renew()
                if time.perf_counter() - looked < (BUSY if 2 * len(self.order) > backlog else QUIET):
                    continue  # poll rarely: a poll can cost a time slice when ranks share cores
            elif self._has_own_core and any(part.expects_peers for part in self._busy):
                os.sched_yield()  # a large message advances only while both ends poll
                continue
            self._report_progress()
            if self._listen() or moved:
                patience.renew()
                worked, self._has_garbage = time.perf_counter(), True
            elif self._busy or self._wanted or self._expected or time.perf_counter() - worked < IDLE:
                self.links.mail.release_sent()
                patience.rest()
            else:
                self._tidy()
                self.links.pause(IDLE_POLL_INTERVAL)
            looked, backlog = time.perf_counter(), len(self.order)
        for part in self._programs.values():
            part.free()
        self.links.send(CONTROLLER, MessageKind.END)

    def _tidy(self) -> None:
        """Return freed memory to the system, once per idle period."""
        self.links.mail.release_sent()
        if self._has_garbage:
            self._has_garbage = False
            gc.collect()  # a client's functions and their global variables refer to each other
            return_freed_memory()
            if self._accelerator:
                trim(self._accelerator)

    def _listen(self) -> bool:
        """Handle all pending control messages, and return whether there were any."""
        heard = False
        while found := self.links.receive():
            rank, kind, content = found
            if kind == MessageKind.LOST:
                self._on_rank_lost(rank)
            else:
                self._relay.receive(rank, kind, content)
            heard = True
        for branch, command in self._relay.commands():
            self._branch = branch
            self._handlers[command.kind](command.content)
        return heard

    def _on_rank_lost(self, rank: int) -> None:
        """Raise if the lost rank is the controller. Ignore a lost host, because the controller drives that recovery."""
        if rank == CONTROLLER and not self._over:
            raise ConnectionResetError(f"rank {self.links.rank} lost its connection to the controller and is stopping.")

    def _advance(self) -> bool:
        """Advance all active programs and array transfers, and return whether any program made progress."""
        moved = False
        for part in [*self._busy]:
            try:
                moved |= part.advance()
            except MPI.Exception as error:
                if not is_failure(error):
                    raise
            if not part.runs:
                del self._busy[part]
        if self._expected:
            self._receive_arrays()
        if self._wanted:
            self._send_requested()
        return moved

    def _report_progress(self) -> None:
        """Tell the controller how far this host has advanced through its scheduled computations, if that changed."""
        passed = self.order[0].slot if self.order else self._slot
        over = min([passed, *(part.ends[0] for part in self._busy if part.ends)])
        self._reported = passed, over
        self._relay.report(passed, over)

    # --- messages ---

    def _register(self, content: bytes) -> None:
        number, program, placement, contacts = pickle.loads(content)
        if self.links.others:
            self.links.others.meet(contacts)
        transport, notify = self.links.transport, self._branch.notify
        self._programs[number] = HostProgram(
            number, program, placement, transport, self.order, notify, self._accelerator
        )

    def _run(self, content: bytes) -> None:
        number, stop, run, slot = HEAD.unpack_from(content)
        part, arrays = self._programs[number], [*numbers(content[HEAD.size :])]
        program = part.program
        if run != part.newest:
            results = [(name, Shard()) for name in program.results]
            self.shards |= {
                run << RESULT_BITS | place: shard for place, (name, shard) in enumerate(results) if name in part.holds
            }
            given = zip(program.inputs, arrays, strict=False)
            arguments = {name: self.shards[array] for name, array in given if name in part.holds}
            part.add(HostRun(run, arguments, [each for each in results if each[0] in part.holds]))
            self._busy[part] = None
            arrays = arrays[len(program.inputs) :]
        part.allow(stop, self._slot)
        self._slot = slot
        self._relay.grant(self._branch, slot)
        self._drop(arrays)

    def _give_up(self, content: bytes) -> None:
        """Discard the program named in a controller message, with its unfinished executions and pending results."""
        part = self._programs.pop(*SLOT.unpack(content))
        never = {shard for run in part.runs for _, shard in run.results}
        self.shards = {number: shard for number, shard in self.shards.items() if shard not in never}
        self._wanted = [each for each in self._wanted if each[0] not in never]
        self._busy.pop(part, None)
        left = [turn for turn in self.order if turn.part is not part]
        self.order.clear()
        self.order.extend(left)
        part.free()

    def _skip(self, content: bytes) -> None:
        number, run = SKIPPED.unpack(content)
        self._programs[number].cancel(run)

    def _report_calls(self, _: bytes) -> None:
        zero = time.time() - time.perf_counter()
        found = []
        for part in self._programs.values():
            graph = part.program.graph
            found += [
                (f"{graph.nodes[node].name} of {graph.name}", run, node, zero + began, zero + ended)
                for run, node, began, ended in part.calls
            ]
        self.links.send(CONTROLLER, MessageKind.CALLS, pickle.dumps(found))

    def _end(self, _: bytes) -> None:
        self._over = True

    def _drop(self, dropped: list[int]) -> None:
        for number in dropped:
            self.shards.pop(number, None)

    def _expect(self, content: bytes) -> None:
        for number in numbers(content):
            self.shards[number] = self._expected[number] = Shard()

    def _fetch(self, content: bytes, as_digest: bool = False) -> None:
        number, name = FETCHED.unpack(content)
        if number in self.shards:  # missing if the run that would produce it was discarded
            self._wanted.append((self.shards[number], name + self.links.rank, CONTROLLER, as_digest))

    def _carry(self, content: bytes) -> None:
        """Handle the controller's command to move an array shard between two hosts, as its sender or its receiver."""
        number, name, source, target, contacts = pickle.loads(content)
        if self.links.others:
            self.links.others.meet(contacts)
        if self.links.rank == source:
            self._wanted.append((self.shards[number], name, target, False))
        if self.links.rank == target:
            self.links.expect_from(source)
            self.shards[name] = self._expected[name] = Shard()
            self._carried.add(name)

    def _receive_arrays(self) -> None:
        self.links.mail.poll()
        for number in [number for number in self._expected if self.links.mail.has(number)]:
            self._expected.pop(number).array = self._stored(self.links.mail.take(number))
            if number in self._carried:
                self._carried.remove(number)
                self.links.send(CONTROLLER, MessageKind.CAME, SLOT.pack(number))

    def _stored(self, array: NDArray) -> NDArray:
        """Return an array that has arrived as this host stores it."""
        array.flags.writeable = False
        if self._accelerator:
            with suppress(MemoryError):  # each function that needs it tries again, and reports the error
                return self._accelerator.put(array)
        return array

    def _send_requested(self) -> None:
        for shard, name, rank, as_digest in self._wanted:
            if shard.array is not None:
                array = on_host(shard.array)
                self.links.post(digest_of(array) if as_digest else array, rank, name)
        self._wanted = [each for each in self._wanted if each[0].array is None]

    # --- for the watchdog ---

    def progress(self) -> Hashable | None:
        """Return a value that changes whenever this host makes progress, or None if it is idle."""
        return (self._slot, self._reported, self.order[0].part.called) if self.order else None

    def describe(self) -> str:
        """Describe the function call and transfers that this host is waiting for, for the hang watchdog's report."""
        if not self.order:
            return "nothing"
        part, _, slot = self.order[0]
        if location := self._function.location():
            return f"rank {self.links.rank} is at slot {slot}, in {location}"
        run = next(iter(part.runs), None)
        where = f"rank {self.links.rank} is at slot {slot}, waiting to run {part.next_function}"
        return f"{where} (run {run and run.number}): {part.bound.describe()}"
