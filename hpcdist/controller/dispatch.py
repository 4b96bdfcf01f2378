"""Dispatch of traced programs: send each to its hosts once, then start executions and track their completion.

Starting a run (one execution of a program) takes one short message per island, regardless of the size of the program
and the number of hosts. Each host detects by itself when its inputs have arrived.
"""

from __future__ import annotations

import os
import pickle
import time
from collections import deque
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from threading import RLock
from typing import Any

from numpy.typing import NDArray

from hpcdist.controller.call_sites import Line
from hpcdist.controller.fan_out import opened_notice
from hpcdist.controller.members import Members
from hpcdist.controller.memory import Bytes, Ledger, Reservation
from hpcdist.controller.messages import CONTROLLER, MAX_RESULTS, RESULT_BITS, SKIPPED, SLOT, Links, MessageKind, pack
from hpcdist.controller.runs import ArrayHandle, Failure, RegisteredProgram, Run, StoredArray
from hpcdist.controller.scheduler import Account
from hpcdist.controller.slot_queue import SlotQueue
from hpcdist.controller.trace import Program
from hpcdist.errors import ArgumentError, HostError
from hpcdist.graph.graph import Compute
from hpcdist.timeline.chrome import COMPUTES, Event
from hpcdist.transport.keyed import MessageKey
from hpcdist.util import watchdog
from hpcdist.util.backoff import Backoff

RUNS_PER_POLL = 16  # runs submitted between two polls for host messages
MAX_POLL_INTERVAL = 5e-4  # maximum polling interval in seconds
SHARED_POLL_INTERVAL = 2.5e-4  # average polling interval in seconds, over all threads, when several threads wait
RELAXED_POLL_INTERVAL = 5e-3  # maximum polling interval in seconds while the hosts have long functions queued
LONGEST_PAUSE = 0.02  # polling interval in seconds while no run is in flight, or if every message ends a pause
MAX_QUEUED_RUNS = 256  # queued runs per client at which further submissions block


def _check_not_interrupted(account: Account | None) -> None:
    if account and account.interrupted:
        raise HostError("the request was cancelled, because its client was interrupted.")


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
        programs: The programs of all open clients, by program number.
        open: Runs that have not settled, by run number, in submission order.
        cancelled: Cancelled runs that hosts may still be executing.
        unwanted: Mailbox IDs of shards that were requested for a client that no longer waits for them.
    """

    def __init__(self, links: Links, orders: SlotQueue, memory: int | None = None) -> None:
        self.links, self.orders, self.resources, self.fan_out = links, orders, orders.resources, orders.fan_out
        self.lock = RLock()
        self.causes: list[Failure] = []
        self.programs: dict[int, RegisteredProgram] = {}
        self.open: dict[int, Run] = {}
        self.cancelled: list[Run] = []
        self.unwanted: set[int] = set()
        self.members = Members(self)
        self.ledger = Ledger(self.resources, memory) if memory else None
        self._runs = self._programs = 0
        self._open_of: dict[Account, deque[Run]] = {}  # each client's runs, from its oldest that has not settled
        self._waiters: set[int] = set()  # for each waiting thread, the event descriptor that wakes it
        self._calls: dict[int, list[tuple[str, int, int, float, float]]] = {}  # by rank, for the timeline

    # --- client requests ---

    def register(self, program: Program) -> RegisteredProgram:
        """Send a packed program to the hosts that will execute it, and return the controller's record of it.

        Raises:
            ArgumentError: The program has too many results, or uses a device that has no host.
        """
        graph, where = program.graph, self.resources
        if len(program.results) > MAX_RESULTS:
            raise ArgumentError(
                f"a program may return at most {MAX_RESULTS} arrays; {graph.name} returns {len(program.results)}."
            )
        functions = [node for node in graph.nodes if isinstance(node, Compute)]
        with self.lock:
            placement = dict(zip(graph.devices, where.ranks_of(graph.devices), strict=True))
            gangs = {gang.island: gang for gang in self.fan_out.gangs(placement.values())}
            there = {node.number: where.islands_with(node.devices) for node in functions}
            holders = [[placement[device] for device in spec.form.layout.ranks] for spec in program.specs]
            made = self.programs[self._programs] = RegisteredProgram(
                self._programs,
                program,
                gangs,
                {island: [number for number in there if island in there[number]] for island in gangs},
                holders,
                [gangs[where.island_of[ranks[0]]] for ranks in holders],
            )
            self._programs += 1
            content = pickle.dumps((made.number, program, placement, self.members.contacts_of(placement.values())))
            for gang in gangs.values():
                self.fan_out.send(gang, MessageKind.PROGRAM, content)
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
            self.wait(lambda: self.orders.waiting[account] < MAX_QUEUED_RUNS, account)
        for run in (each.held.run for each in arguments):
            if run.account is not account and not run.settled:  # only the runs of one client keep their order
                self.wait(partial(self.is_settled, run))
        self.members.bring(arguments)

    @contextmanager
    def admitted(
        self, what: str, wanted: Sequence[Bytes], account: Account | None = None
    ) -> Iterator[list[Reservation]]:
        """Reserve host memory for all requests in `wanted` at once, and yield the reservations with the lock held.

        Requests for the same hosts are admitted in their order of arrival. One blocks while memory is short and
        unfinished program executions on its hosts may still free some. An execution reserves its memory before it is
        scheduled, so it never waits for memory while other executions wait for it.

        Raises:
            MemoryError: Memory is short and nothing is executing there. The message names the request as `what`.
        """
        ledger = self.ledger
        assert ledger

        def is_decided() -> bool:
            if account and account.cancelled:
                return True
            return ledger.is_next(request) and not (ledger.lack(wanted) and self._executes_on(request.ranks))

        with ledger.queued(wanted) as request, self.when(is_decided, account):
            if lack := ledger.lack(wanted):
                raise MemoryError(f"{what} needs {lack}: delete arrays, close clients, or use more devices.")
            self._wake_waiters()  # the next request may fit too
            yield [*map(ledger.reserve, wanted)]

    def _executes_on(self, ranks: frozenset[int]) -> bool:
        gangs = (gang for run in self.open.values() if run.program for gang in run.program.gangs.values())
        return any(not gang.members.isdisjoint(ranks) for gang in gangs)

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
            _check_not_interrupted(account)
            needs = [each.held.run for each in arguments if each.held.run.cause or not each.held.run.settled]
            for each in needs:
                if each.failures or each.cause:
                    each.check_usable()
            run = self._new(self.current(program), account, arguments, call, needs)
            self.open[run.number] = run
            self._open_of.setdefault(account, deque()).append(run)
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
            self.fan_out.broadcast(parts, MessageKind.EXPECT, pack([held.number]))
            for rank, part in parts.items():
                self.links.post(part, rank, held.number)
        return held

    def hold(self, ranks: Sequence[int]) -> StoredArray:
        """Allocate an ID and a record for an array that will be sent to `ranks` instead of computed by a program."""
        run = self._new()
        run.settle()
        return StoredArray(run, run.number << RESULT_BITS, ranks)

    def wait(self, test: Callable[[], object], account: Account | None = None) -> None:
        """Process host messages and dispatch queued work until `test()` is true.

        The dispatcher's lock is released between polls, so that other client threads can proceed.

        Raises:
            HostError: The client that owns `account` was interrupted.
        """
        patience, alarm = Backoff(longest=MAX_POLL_INTERVAL), os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._waiters.add(alarm)
        try:
            with watchdog.waiting(self.orders.describe):
                while True:
                    with self.lock:
                        heard = self.poll()
                        if test():
                            return
                        _check_not_interrupted(account)
                        slack = self.slack()
                        with suppress(BlockingIOError):
                            os.eventfd_read(alarm)
                    if self.links.wakes and self.links.others:
                        self.links.others.pause(LONGEST_PAUSE, alarm)
                    elif len(self._waiters) > 1:  # every thread polls on behalf of all, so each can poll less often
                        time.sleep(max(SHARED_POLL_INTERVAL, slack) * len(self._waiters))
                    elif slack:
                        self.links.pause(slack)
                    elif heard:
                        patience.renew()
                    else:
                        patience.rest()
        finally:
            with self.lock:
                self._waiters.remove(alarm)
            os.close(alarm)

    def _wake_waiters(self) -> None:
        """Make the waiting threads test their conditions again. The caller holds the lock."""
        for alarm in [*self._waiters] if self.links.wakes else ():
            os.eventfd_write(alarm, 1)

    @property
    def has_waiters(self) -> bool:
        """Whether a thread is in `wait`, and so polls for everyone."""
        return bool(self._waiters)

    def poll(self) -> bool:
        """Process host messages and dispatch queued work, with the lock held. Return whether a message had come."""
        heard = self.listen()
        self.members.begin_again()
        self.orders.give()
        return heard

    def slack(self) -> float:
        """Return the seconds for which polling can pause without leaving a host idle, or 0 if it must be frequent.

        Frequent polling takes several percent of a core, which the controller often shares with a host.
        """
        shortest = 0.0
        for runs in self._open_of.values():
            if len(runs) < 2 or not (program := runs[0].program):  # the client may be waiting to submit its next run
                return 0.0
            seconds = min(each[0] for each in program.seconds.values())
            shortest = min(shortest or seconds, seconds)
        return min(RELAXED_POLL_INTERVAL, shortest / 4) if shortest > 8 * MAX_POLL_INTERVAL else 0.0

    @contextmanager
    def when(self, test: Callable[[], object], account: Account | None = None) -> Iterator[None]:
        """Wait until `test()` is true, then enter the `with` block while holding the dispatcher's lock.

        No other thread can therefore invalidate the condition before the block runs.
        """
        while True:
            with self.lock:
                if test():
                    yield
                    return
            self.wait(test, account)

    def cancel(self, account: Account) -> None:
        """End a client's unfinished runs as soon as possible, without waiting for that.

        Runs that no host knows of are withdrawn. In the others, the hosts skip the functions but complete the
        transfers, so that no message stays in flight.
        """
        with self.lock:
            self.listen()
            self._wake_waiters()
            runs = [run for run in self._open_of.get(account, ()) if not run.cancelled and not self.is_settled(run)]
            for run in runs:
                run.cancel()
            unstarted = {*self.orders.withdraw_unstarted(account)}
            for run in unstarted:
                run.abandon(CONTROLLER, "it was cancelled")
            started = [run for run in runs if run not in unstarted]
            if self.links.others:  # otherwise nothing can interrupt a host
                self.cancelled += started
            for each, last in {run.program: run.number for run in started if run.program}.items():
                if not each.given_up:
                    self.resources.avoided.update(each.gangs if self.links.others else ())
                    self.fan_out.broadcast(each.ranks, MessageKind.SKIP, SKIPPED.pack(each.number, last))

    def tidy(self) -> None:
        """Free the arrays that no client needs any longer, on the hosts and in the controller's mailbox."""
        with self.lock:
            mail = self.links.mail
            self.orders.drop()
            mail.release_sent()
            if self.unwanted:
                mail.poll()
            for number in [*filter(mail.has, self.unwanted)]:
                mail.take(number)
                self.unwanted.remove(number)

    def close(self, account: Account, programs: Container[Program], arrays: Sequence[ArrayHandle]) -> None:
        """Wait for a client's runs and all that use its arrays, then tell the hosts to free its programs and arrays."""
        own = {*map(id, arrays)}
        with self.lock:
            runs = [each.held.run for each in arrays]
            runs += [run for run in self.open.values() if run.account is account or own & {*map(id, run.arguments)}]

        def are_settled() -> bool:
            while runs and self.is_settled(runs[-1]):
                runs.pop()
            return not runs

        self.wait(are_settled)
        with self.lock:
            for each in [each for each in self.programs.values() if each.program in programs]:
                del self.programs[each.number]
                if not each.given_up:
                    self.members.give_up(each)
            for array in arrays:
                self.members.arrays.pop(id(array), None)
                self.orders.unneeded.append(array.held)
            self.orders.drop()
            self.orders.close(account)

    def take_failures(self, account: Account) -> list[Failure]:
        """Remove and return the root-cause failures of a client's runs."""
        with self.lock:
            own = [each for each in self.causes if each.run.account is account]
            self.causes = [each for each in self.causes if each.run.account is not account]
        return own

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
        if run.cause and run.cause.run is run and not run.cancelled:
            self.causes.append(run.cause)

    def timeline(self, account: Account | None = None) -> list[Event]:
        """Collect the recent function calls from all hosts, with times in seconds since the earliest call."""
        with self.lock:
            self._calls.clear()
            hosts = {*self.members.hosts}
            self.fan_out.broadcast(hosts, MessageKind.CALLS)
        with self.when(lambda: self._calls.keys() >= hosts & self.members.hosts, account):
            calls = [(rank, *call) for rank, found in self._calls.items() for call in found]
        first = min((began for *_, began, _ in calls), default=0.0)
        return [
            Event(rank, name, COMPUTES, MessageKey(0, run, node, 0, 0, 0, rank), began - first, ended - first)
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
                self.fan_out.record(rank, content)
            elif kind == MessageKind.LOST:
                self.members.lose(rank)
            elif kind == MessageKind.END:
                self.members.hosts.discard(rank)
            elif kind == MessageKind.CAME:
                self.members.came.add((rank, SLOT.unpack(content)[0]))
            elif kind == MessageKind.HERE:
                self.members.welcome(rank, *pickle.loads(content))
            elif kind in (MessageKind.FAILED, MessageKind.ROWS, MessageKind.TOOK):
                rank, _, content = opened_notice(content)
                self._note(rank, kind, pickle.loads(content))
            else:
                self._note(rank, kind, pickle.loads(content))
        for account, runs in [*self._open_of.items()]:
            while runs and self.is_settled(runs[0]):
                runs.popleft()
            if not runs:
                del self._open_of[account]
        if heard:
            self._wake_waiters()
        return heard

    def _note(self, rank: int, kind: int, content: Any) -> None:
        if kind == MessageKind.CALLS:
            self._calls[rank] = content
        elif kind == MessageKind.TOOK:
            if program := self.programs.get(content[0]):
                program.took(self.resources.island_of[rank], rank, content[1])
        elif run := self.open.get(content[0]):  # otherwise the run was restarted and finished without this host
            if kind == MessageKind.ROWS:
                run.rows[rank] = content[1]
            else:
                run.failures.append(Failure(run, content[1], rank, content[2]))
