"""Check per-rank programs for races and deadlocks by executing all ranks in one process, in a random legal order.

A program is one rank's sends, receives and reductions, generated from a schedule. The check detects accesses to the
buffer of an unfinished message, data races in shared memory, deadlocks that occur if MPI buffers no send, and results
that depend on the order in which messages arrive.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Sequence
from random import Random
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from hpcdist.errors import ScheduleError
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.layout import near_equal
from hpcdist.schedule.lower import lower
from hpcdist.schedule.order import ExecutorAction, in_order
from hpcdist.schedule.program import HERE, Access, AddressSpace, Operation, OpKind, Program
from hpcdist.schedule.reach import Reach, reach

PRESCALE_MARK, REMAINDER_MARK = 3, 5  # divisions are replaced by these factors, which exposes missing or repeated ones


class RankProgram(Protocol):
    """The interface that one rank's program must have to be checked for races and deadlocks by this module."""

    @property
    def name(self) -> str:
        """The name of the schedule or graph that the program belongs to."""

    @property
    def rank(self) -> int:
        """The rank that runs the program."""

    @property
    def operations(self) -> tuple[Operation, ...]:
        """The rank's sends, receives and local operations, each listed after those that it depends on."""

    @property
    def length(self) -> int:
        """The number of elements of the rank's memory that the application may access between two executions."""

    @property
    def reachable(self) -> tuple[int, ...]:
        """The group of ranks that this rank shares memory with, including itself; empty if it uses only messages."""


def _marked(divisor: float) -> int:
    """Return the small integer by which the check multiplies instead of dividing by `divisor`.

    Test values thus stay exact integers, and a missing or repeated division still changes the result. A division has up
    to two stages (a power of two, then the rest), and each stage has its own factor.
    """
    return (PRESCALE_MARK if divisor > 1 else 1) * (1 if math.frexp(divisor)[0] == 0.5 else REMAINDER_MARK)


def accesses(operation: Operation, rank: int) -> Iterator[Access]:
    """Yield the memory ranges that `operation` reads or writes when `rank` runs it, each with its owner's rank."""
    for access in operation.accesses():
        yield access._replace(rank=rank) if access.rank == HERE else access


def meet(one: Access, other: Access) -> bool:
    """Return whether two memory accesses conflict: their ranges overlap, and at least one of them writes."""
    return one.rank == other.rank and one.start < other.stop and other.start < one.stop and (one.writes or other.writes)


class _RankState:
    """The execution state of one simulated rank: its memory and the progress of its operations."""

    def __init__(self, program: RankProgram, memory: AddressSpace, driver: str) -> None:
        self.program, self.memory = program, memory
        self.operations = program.operations
        self.complete = [False] * len(self.operations)
        self.missing = [len(op.after) for op in self.operations]
        self.unblocks: list[list[int]] = [[] for _ in self.operations]
        for number, op in enumerate(self.operations):
            for dependency in op.after:
                self.unblocks[dependency].append(number)
        self.free = {number: None for number, missing in enumerate(self.missing) if not missing}  # an ordered set
        self.in_flight: dict[int, list[Access]] = {}
        self.script = deque(in_order(self.operations)) if driver == "in_order" else None
        self.whole = Access(program.rank, 0, program.length, True)
        self.touched = [self.whole]  # accesses since the last barrier; the caller wrote the whole buffer
        self.queues: dict[tuple[OpKind, int], deque[int]] = {}
        for number, op in enumerate(self.operations):
            if op.kind.waits:
                self.queues.setdefault((op.kind, op.peer), deque()).append(number)

    def possible(self) -> list[tuple[ExecutorAction, int]]:
        """Return the (action, operation index) pairs that this simulated rank can execute now.

        A rank that follows a fixed order has at most one. Otherwise, every operation that is ready qualifies.
        """
        if self.script is not None:
            if not self.script:
                return []
            act, number = self.script[0]
            return [] if act is ExecutorAction.WAIT and not self.complete[number] else [(act, number)]
        could = ((number, self.operations[number]) for number in self.free)
        return [
            (ExecutorAction.START if op.kind.waits else ExecutorAction.DO, number)
            for number, op in could
            if self._is_next(number, op)
        ]

    def _is_next(self, number: int, op: Operation) -> bool:
        return not op.kind.waits or self.queues[op.kind, op.peer][0] == number

    def act(self, act: ExecutorAction, number: int, states: Sequence[_RankState]) -> None:
        """Execute one action of this rank: start a message or a barrier, or perform a local operation.

        Raise ScheduleError if the action would cause a data race or violate the required order of operations.
        """
        if self.script is not None:
            self.script.popleft()
        if act is ExecutorAction.WAIT:
            return
        op = self.operations[number]
        if self.missing[number]:
            raise self._error(op, "starts before its dependencies are complete")
        if not self._is_next(number, op):
            raise self._error(op, "overtakes an earlier message between the same ranks")
        mine = list(accesses(op, self.program.rank))
        self._check_flight(op, mine)
        self._check_others(op, mine, states)
        del self.free[number]
        if op.kind.waits:
            self.queues[op.kind, op.peer].popleft()
            self.in_flight[number] = mine
        else:
            self._do(op, states)
            self.finish(number)

    def finish(self, number: int) -> None:
        """Mark an operation as complete, and release the operations that depend on it."""
        self.complete[number] = True
        self.in_flight.pop(number, None)
        for waiting in self.unblocks[number]:
            self.missing[waiting] -= 1
            if not self.missing[waiting]:
                self.free[waiting] = None

    def _do(self, op: Operation, states: Sequence[_RankState]) -> None:
        """Perform a local operation, which completes immediately."""
        if op.task:
            op.task.function(*(self.memory.array(span) for span in (*op.task.reads, *op.task.fills)))
            return
        target = self._memory_of(op.owner, states).view(op.start, op.count)
        if op.kind is OpKind.DIVIDE:
            target *= _marked(op.divisor)
        elif op.kind is OpKind.WAIT_COUNT:
            if not ((target >= 0) & (target <= op.most)).all():
                raise self._error(op, f"has element counts outside the valid range 0..{op.most}")
        else:
            read = [self._memory_of(rank, states).view(start, op.count) for rank, start in op.operands]
            target[:] = np.sum(read, axis=0) * _marked(op.divisor)

    def message(self, op: Operation) -> NDArray:
        """Return the view of this rank's memory that a message is sent from or received into."""
        count = self.memory.number(op.counter.start) * op.counter.each if op.counter else op.count
        return self.memory.view(op.start, int(count))

    def _memory_of(self, rank: int, states: Sequence[_RankState]) -> AddressSpace:
        return self.memory if rank == HERE else states[rank].memory

    def _check_flight(self, op: Operation, mine: Sequence[Access]) -> None:
        """Raise ScheduleError if `op` writes to an unfinished send's buffer, or accesses an unfinished receive's."""
        for number, other in self.in_flight.items():
            if any(meet(a, b) for b in other for a in mine):
                raise self._error(
                    op, f"accesses memory that operation {number} ({self.operations[number]}) has in flight"
                )

    def _check_others(self, op: Operation, mine: Sequence[Access], states: Sequence[_RankState]) -> None:
        """Raise ScheduleError if `op` races with another rank's access since the last barrier."""
        if (rank := self._met(mine, states)) is not None:
            raise self._error(op, f"conflicts with an access by rank {rank} since the last barrier")
        if self.program.reachable:
            self.touched.extend(mine)

    def _met(self, mine: Sequence[Access], states: Sequence[_RankState]) -> int | None:
        """Return another rank whose memory accesses since the last barrier race with the accesses `mine`, or None."""
        others = (rank for rank in self.program.reachable if rank != self.program.rank)
        return next((rank for rank in others if any(meet(a, b) for a in mine for b in states[rank].touched)), None)

    def check_end(self, states: Sequence[_RankState]) -> None:
        """Raise ScheduleError if this rank is deadlocked at the end of the check, or its buffer is unsafe to reuse.

        The buffer is unsafe if another rank has accessed it since the last barrier.
        """
        where, rank = f"{self.program.name} on {len(states)} ranks", self.program.rank
        if not all(self.complete) or self.script:
            raise ScheduleError(f"{where}: deadlock; rank {rank} has not finished.")
        if (other := self._met([self.whole], states)) is not None:
            raise ScheduleError(f"{where}: rank {other} has accessed memory of rank {rank} since the last barrier.")

    def _error(self, op: Operation, what: str) -> ScheduleError:
        where = f"{self.program.name}, rank {self.program.rank}, step {op.step}"
        return ScheduleError(f"{where}: {op.task.name if op.task else op.kind.value} {op.start}..{op.stop - 1} {what}.")


def check_interleaving(
    schedule: Schedule,
    count: int,
    segment: int | Sequence[Sequence[int]],
    seed: int = 0,
    driver: str = "any",
    staged: bool = False,
    *,
    average: bool = False,
    nodes: Sequence[int] | None = None,
    reads_input: bool = False,
    at_once: bool = False,
) -> None:
    """Check a schedule for races, deadlocks and wrong results by executing all its ranks in one process.

    The operations of the ranks run in one random order that respects their dependencies.

    Args:
        schedule: An all-reduce, a reduce-scatter or an all-gather. Its contract determines the right result.
        count: Number of elements in the buffer.
        segment: Maximum message size in elements, or a matrix of such sizes indexed by [rank][peer].
        seed: Random seed for the interleaving and the input values.
        driver: The order of operations within a rank. "any" allows every order that respects the dependencies;
            "in_order" uses the fixed order of the sequential executor.
        staged: Whether messages pass through staging buffers.
        average: Whether to divide the sums by the number of ranks.
        nodes: The node of each rank. If given, the ranks of a node access each other's memory directly.
        reads_input: Whether the all-reduce is out of place, with a separate input array.
        at_once: Whether the division for an average may be fused into a reduction.

    Raises:
        ScheduleError: On a data race, a deadlock or a wrong result.
    """
    random, numbers = Random(seed), np.random.default_rng(seed)
    chunk_map = ChunkMap.near_equal(schedule, count)
    values = numbers.integers(1, 1 << 40, (schedule.size, count))
    known: dict[int, Reach] = {}
    programs: list[Program] = []
    memories: list[NDArray[np.int64]] = []
    for rank in range(schedule.size):
        reachable = Reach()
        if nodes is not None:
            members = [other for other, node in enumerate(nodes) if node == nodes[rank]]
            reachable = known[nodes[rank]] = known.get(nodes[rank]) or reach(schedule, members)
        segments = segment if isinstance(segment, int) else segment[rank]
        program = lower(
            schedule,
            rank,
            chunk_map,
            segments,
            staged,
            average=average,
            reachable=reachable,
            reads_input=reads_input,
            at_once=at_once,
        )
        contents = [np.full(count, -1), values[rank]] if program.reads_input else [values[rank]]
        memories.append(np.concatenate([*contents, np.full(program.inbox + program.outbox, -1)]))
        programs.append(program)
    run_interleaved(programs, [AddressSpace(memory) for memory in memories], random, driver)
    lengths = np.diff(near_equal(count, schedule.chunks))
    if schedule.contract.kind == "allgather":
        expected, what = values[np.repeat(schedule.contract.owner, lengths), np.arange(count)], "wrong data"
    else:
        expected, what = values.sum(axis=0) * (_marked(schedule.size) if average else 1), "a wrong sum"
    for rank, (program, memory) in enumerate(zip(programs, memories, strict=True)):
        delivered = np.repeat(schedule.delivered_to(rank), lengths)
        if not np.array_equal(memory[:count][delivered], expected[delivered]):
            raise ScheduleError(
                f"{schedule.name} on {schedule.size} ranks: rank {rank} ends with {what} (seed {seed})."
            )
        if program.reads_input and not np.array_equal(memory[count : 2 * count], values[rank]):
            raise ScheduleError(f"{schedule.name} on {schedule.size} ranks: the input of rank {rank} was modified.")


def check_all_modes(schedule: Schedule, nodes: Sequence[int]) -> int:
    """Check a schedule for races, deadlocks and wrong results in every execution mode.

    The modes are direct messages, messages through staging buffers, and shared memory. Each is checked once with every
    rank in the sequential executor's fixed order, and once in any order that respects the dependencies.

    Args:
        schedule: An all-reduce, a reduce-scatter or an all-gather.
        nodes: The node of each rank.

    Returns:
        The number of interleavings checked.

    Raises:
        ScheduleError: On a data race, a deadlock or a wrong result.
    """
    count = 2 * schedule.size + 1
    one_node = [0] * schedule.size
    variants: list[dict[str, Any]] = [{}, {"staged": True}, {"nodes": nodes}, {"nodes": one_node, "reads_input": True}]
    orders = [(variant, driver) for variant in variants for driver in ("any", "in_order")]
    reduces = schedule.contract.kind != "allgather"
    for seed, (variant, driver) in enumerate(orders):
        check_interleaving(schedule, count, 2, seed, driver, average=reduces and seed % 4 > 1, **variant)
    return len(orders)


Flights = dict[tuple[int, int], tuple[deque[int], deque[int]]]


def run_interleaved(
    programs: Sequence[RankProgram], memories: Sequence[AddressSpace], random: Random, driver: str = "any"
) -> None:
    """Execute the programs of all ranks in a random legal interleaving, until no rank can make progress.

    Args:
        programs: The program of each rank.
        memories: The memory of each rank, which is modified in place.
        random: Chooses the next action.
        driver: The order of operations within a rank. "any" allows every order that respects the dependencies;
            "in_order" uses the fixed order of the sequential executor.

    Raises:
        ScheduleError: On a data race or a deadlock.
    """
    states = [_RankState(*pair, driver) for pair in zip(programs, memories, strict=True)]
    flights: Flights = {}
    while moves := list(_moves(states, flights)):
        rank, act, number = random.choice(moves)
        if act is not None:
            states[rank].act(act, number, states)
            _post(states[rank], number, act, flights)
        elif number < 0:
            _pass_barrier(states, states[rank].program.reachable)
        else:
            _deliver(states, *divmod(number, len(states)), flights)
    for state in states:
        state.check_end(states)


def _moves(states: list[_RankState], flights: Flights) -> Iterator[tuple[int, ExecutorAction | None, int]]:
    """Yield everything that could happen next among the simulated ranks, so that the caller can pick one at random.

    A move is (rank, action, operation index) for an action, (sender, None, encoded pair) for a message that can be
    delivered, or (first rank, None, -1) for a group whose ranks have all reached a barrier.
    """
    for rank, state in enumerate(states):
        for act, number in state.possible():
            yield rank, act, number
        reachable = state.program.reachable
        if reachable and reachable[0] == rank and all(_at_barrier(states[peer]) is not None for peer in reachable):
            yield rank, None, -1
    for (src, dst), (sends, receives) in flights.items():
        if sends and receives:
            yield src, None, src * len(states) + dst


def _at_barrier(state: _RankState) -> int | None:
    """Return the operation index of the barrier at which a rank is waiting, or None."""
    return next((number for number in state.in_flight if state.operations[number].kind is OpKind.BARRIER), None)


def _pass_barrier(states: list[_RankState], reachable: Sequence[int]) -> None:
    """Release the ranks in `reachable` from their barrier, and forget their earlier accesses, which cannot race now."""
    for rank in reachable:
        number = _at_barrier(states[rank])
        assert number is not None
        states[rank].finish(number)
        states[rank].touched.clear()


def _post(state: _RankState, number: int, act: ExecutorAction, flights: Flights) -> None:
    """Queue a started send or receive, so that messages are matched in the order in which they were started."""
    op, rank = state.operations[number], state.program.rank
    if act is not ExecutorAction.START or op.kind is OpKind.BARRIER:
        return
    pair = (rank, op.peer) if op.kind is OpKind.SEND else (op.peer, rank)
    flights.setdefault(pair, (deque(), deque()))[op.kind is OpKind.RECV].append(number)


def _deliver(states: list[_RankState], src: int, dst: int, flights: Flights) -> None:
    """Deliver the oldest pending message from `src` to `dst`."""
    sends, receives = flights[src, dst]
    sent, received = sends.popleft(), receives.popleft()
    a, b = states[src].operations[sent], states[dst].operations[received]
    data, target = states[src].message(a), states[dst].message(b)
    if data.size != target.size or a.key != b.key:
        raise ScheduleError(
            f"rank {src} sends {data.size} elements as {a.key}; rank {dst} expects {target.size} as {b.key}."
        )
    target[:] = data
    states[src].finish(sent)
    states[dst].finish(received)
