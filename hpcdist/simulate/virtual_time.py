"""Simulate a collective or a computation graph on a modelled network, following each rank's own program.

A program is one rank's sends, receives and local operations. Each rank issues them in the same order as the real
sequential executor. A message starts when both ends have posted it, and messages between two ranks stay in order.
Concurrent messages share links fairly. If the topology sets `window` (a limit on the bytes in flight per connection),
they are simulated packet by packet instead.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import product
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.errors import ScheduleError
from hpcdist.graph.events import event_of
from hpcdist.graph.lower import GraphProgram
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.cost import DEFAULT, Model
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.lower import lower
from hpcdist.schedule.order import ExecutorAction, in_order
from hpcdist.schedule.program import Operation, OpKind, Program
from hpcdist.schedule.segments import segment_between_hosts
from hpcdist.simulate import packets
from hpcdist.simulate.flows import TaskResults
from hpcdist.simulate.network import Network
from hpcdist.simulate.topology import from_cost_model
from hpcdist.simulate.workload import NONE, Ints, Outcome, Workload
from hpcdist.timeline.chrome import Event

Number = tuple[int, int]  # (rank, operation)
MOST_PACKETS = 5 * 10**5
# Ranks start staggered over this fraction of the buffer's transfer time. In perfect lockstep all rendezvous requests
# would cross, which rarely happens in practice, and ranks would never have to alternate.
SKEW = 0.02


@dataclass(frozen=True)
class Timeline:
    """The result of a simulation: what each rank did and when, the critical path, and the total time.

    Attributes:
        events: The events of all ranks.
        critical_path: The chain of events that determines the total time. Each starts when the previous one ends.
        seconds: The time at which the last rank finishes.
    """

    events: tuple[Event, ...]
    critical_path: tuple[Event, ...]
    seconds: float


class _Task(NamedTuple):
    """One unit of simulated work: a computation, the latency of a message, or the transfer of a message's bytes.

    For a computation, `peer` is -1 and `amount` is in seconds. For a message, `peer` is the receiver; `late` marks the
    latency task, and the transfer task has the number of bytes in `amount`.
    """

    rank: int
    ends: tuple[Number, ...]  # the operations that the task represents
    amount: float = 0.0
    peer: int = -1
    late: bool = False


class _Columns(NamedTuple):
    """The fields of all simulator tasks (`_Task`), as one array per field for vectorised processing."""

    rank: Ints
    amount: NDArray
    peer: Ints
    late: NDArray


class _Offer(NamedTuple):
    """A send or receive that awaits matching with its counterpart. `after` lists what must finish before it starts."""

    this: Number
    nbytes: int
    after: list[int | Number]


class _Scripts:
    """Converts the programs (sends, receives and local operations) of all ranks into simulator tasks, and runs them.

    A message becomes two consecutive tasks, latency and bytes, so that its latency can overlap another's transfer.
    """

    def __init__(
        self,
        programs: Sequence[Program | GraphProgram],
        network: Network,
        itemsize: int,
        roles: Sequence[int],
        runs: int,
    ) -> None:
        self.programs, self.network, self.itemsize, self.roles = programs, network, itemsize, roles
        self.tasks = [_Task(rank, ()) for rank in range(len(programs))]  # one start task per rank
        self.edges: list[tuple[int | Number, int]] = []
        self.messages: dict[Number, int] = {}
        self.offers: dict[tuple[int, int], tuple[list[_Offer], list[_Offer]]] = defaultdict(lambda: ([], []))
        for rank, program in enumerate(programs):
            self._read(rank, program, runs)
        for pair, (sends, receives) in self.offers.items():
            self._match(pair, sends, receives)

    def _add(self, task: _Task, after: Sequence[int | Number]) -> int:
        self.edges += [(dependency, len(self.tasks)) for dependency in after]
        self.tasks.append(task)
        return len(self.tasks) - 1

    def _read(self, rank: int, program: Program | GraphProgram, runs: int) -> None:
        """Convert one rank's program into simulator tasks, in execution order, repeated `runs` times."""
        done: list[int | Number] = [rank]
        for run, (act, index) in product(range(runs), in_order(program.operations)):
            op, this = program.operations[index], (rank, index + run * len(program.operations))
            if op.kind is OpKind.BARRIER:
                raise ScheduleError(f"{program.name} uses shared memory, which the simulator does not model.")
            if act is ExecutorAction.WAIT:
                done = [*done, this]
            seconds = self._seconds(program, op, act)
            if seconds or (act is ExecutorAction.START and len(done) > 1):
                done = [self._add(_Task(rank, (this,), seconds), done)]
            if act is ExecutorAction.START:
                sends, peer = op.kind is OpKind.SEND, self.roles[op.peer]
                offer = _Offer(this, self._nbytes(program, op), done)
                self.offers[(rank, peer) if sends else (peer, rank)][not sends].append(offer)

    def _seconds(self, program: Program | GraphProgram, op: Operation, act: ExecutorAction) -> float:
        """Return the processor time in seconds that `op` costs its rank: computation, reduction or message overhead."""
        if op.task:
            return op.task.seconds
        topology = self.network.topology
        if (op.kind, act) in ((OpKind.SEND, ExecutorAction.START), (OpKind.RECV, ExecutorAction.WAIT)):
            return topology.at_each_end(self._copied(self._nbytes(program, op)))
        return topology.reducing * self._nbytes(program, op) * (op.kind is OpKind.REDUCE)

    def _copied(self, nbytes: int) -> int:
        """Return how many bytes of a message are charged as CPU copy time at its sender and at its receiver."""
        return nbytes

    def _nbytes(self, program: Program | GraphProgram, op: Operation) -> int:
        itemsize = program.slot_at(op.start).dtype.itemsize if isinstance(program, GraphProgram) else self.itemsize
        return op.count * itemsize

    def _match(self, pair: tuple[int, int], sends: list[_Offer], receives: list[_Offer]) -> None:
        """Pair the sends and receives from one rank to another, in the order in which they are posted."""
        before: list[int] = []
        for one, other in zip(sends, receives, strict=False):
            before = [self._message(pair, one, other, before)]
        for alone in (*sends[len(receives) :], *receives[len(sends) :]):
            self.messages[alone.this] = self._add(_Task(alone.this[0], (alone.this,)), [len(self.tasks)])

    def _message(self, pair: tuple[int, int], send: _Offer, receive: _Offer, before: list[int]) -> int:
        """Add the simulator tasks for a matched send and receive, and return the task that ends on arrival."""
        (src, dst), ends = pair, (send.this, receive.this)
        awaited = receive.after if send.nbytes > self.network.topology.eager else []
        begun = self._add(_Task(src, ends, 0.0, dst, late=True), [*send.after, *awaited])
        arrived = self._add(_Task(src, ends, send.nbytes, dst), [begun, *before])
        self.messages |= dict.fromkeys(ends, arrived)
        return arrived

    def workload(self) -> tuple[Workload, Ints, Ints]:
        """Build the task graph that the simulation engine runs, which numbers tasks differently from `self.tasks`.

        Return (graph, graph index of each entry of `self.tasks`, index in `self.tasks` of each graph task).
        """
        work = Workload(self.network)
        columns = _Columns(*(np.array([getattr(task, name) for task in self.tasks]) for name in _Columns._fields))
        computes, sends = np.flatnonzero(columns.peer < 0), np.flatnonzero(columns.peer >= 0)
        numbers = np.empty(len(self.tasks), np.int64)
        numbers[computes] = work.compute("programs", columns.rank[computes], columns.amount[computes])
        of_sends = self._send(work, columns, sends, numbers) if len(sends) else sends
        before = [one if isinstance(one, int) else self.messages[one] for one, _ in self.edges]
        work.order(numbers[before], numbers[[after for _, after in self.edges]])
        return work, numbers, np.concatenate([computes, of_sends])

    def _send(self, work: Workload, columns: _Columns, sends: Ints, numbers: Ints) -> Ints:
        """Add the message tasks `sends` to the task graph `work`, and store their graph indices in `numbers`.

        Return, for each task added to the graph, the index in `self.tasks` that it came from.
        """
        ranks, amounts, peers, late = (column[sends] for column in columns)
        uses, latency = self.network.route(ranks, peers)
        numbers[sends] = work.add("programs", ranks, amounts, uses, latency * late)
        return sends

    def simulate(self) -> Timeline:
        """Run the simulation and return its timeline.

        Raises:
            ScheduleError: On a deadlock. The message names a blocked rank and its operation.
        """
        from hpcdist.simulate.flow_loops import simulate_flows  # imports Numba, which is slow

        work, numbers, task_of = self.workload()
        results = simulate_flows(work.tasks(), self.network.resources)
        ends = results.end[numbers]
        if np.isnan(ends).any():
            rank, index = min(self.tasks[task].ends[0] for task in np.flatnonzero(np.isnan(ends)))
            program = self.programs[rank]
            op = program.operations[index % len(program.operations)]
            raise ScheduleError(f"{program.name}: deadlock; rank {rank} waits to {op.kind.value}, peer {op.peer}.")
        path = self._critical_path(results, numbers[ends.argmax()] if len(ends) else NONE, task_of)
        return Timeline(tuple(self._events(results, numbers)), path, float(ends.max(initial=0.0)))

    def _events(self, results: TaskResults, numbers: Ints) -> Iterator[Event]:
        """Yield the timeline events. A message that waited for an earlier one starts when that one arrives."""
        starts, ends, causes = (column[numbers].tolist() for column in (results.start, results.end, results.cause))
        for at, task in enumerate(self.tasks):
            start, is_message = starts[at], task.peer >= 0
            if task.late or not (is_message or ends[at] > start):
                continue
            if is_message and (self.network.topology.window or causes[at] == numbers[at - 1]):
                start = starts[at - 1]
            yield from (self._event(number, start, ends[at]) for number in task.ends)

    def _critical_path(self, results: TaskResults, last: int, task_of: Ints) -> tuple[Event, ...]:
        path = []
        while last != NONE:
            if results.end[last] > results.start[last]:
                path.append(self._event(self.tasks[task_of[last]].ends[0], results.start[last], results.end[last]))
            last = results.cause[last]
        return tuple(path[::-1])

    def _event(self, number: Number, start: float, end: float) -> Event:
        program = self.programs[number[0]]
        run, index = divmod(number[1], len(program.operations))
        return event_of(program, program.operations[index], float(start), float(end), run=run + 1)


class _PacketScripts(_Scripts):
    """Converts the ranks' programs into simulator tasks, with every message split into packets.

    A message's own tasks take no time. They only mark when it is posted, buffered and delivered.
    """

    def __init__(self, *given: Any) -> None:
        self.moments: list[tuple[int, int, int, int]] = []  # per message: started, expected, buffered, arrived
        super().__init__(*given)

    def _copied(self, nbytes: int) -> int:
        return nbytes if nbytes <= self.network.topology.eager else 0  # larger ones are copied while in flight

    def _message(self, pair: tuple[int, int], send: _Offer, receive: _Offer, before: list[int]) -> int:
        (src, dst), ends = pair, (send.this, receive.this)
        started = self._add(_Task(src, ends, 0.0, dst, late=True), send.after)
        arrived = self.messages[receive.this] = self._add(_Task(src, ends, send.nbytes, dst), before)
        buffered = self.messages[send.this] = self._add(_Task(src, (send.this,)), [])
        self.moments.append((started, self._add(_Task(dst, (receive.this,)), receive.after), buffered, arrived))
        return arrived

    def _send(self, work: Workload, columns: _Columns, sends: Ints, numbers: Ints) -> Ints:
        numbers[sends] = work.mark("programs", columns.rank[sends])
        started, expected, buffered, arrived = np.transpose(self.moments)
        src, nbytes, dst, _ = (column[arrived] for column in columns)
        sent = packets.send(work, src, dst, nbytes, numbers[started], numbers[expected])
        work.order(sent.buffered, numbers[buffered])
        work.order(sent.arrived, numbers[arrived])
        return np.concatenate([sends, arrived[sent.message]])


def _scripts_for(network: Network) -> type[_Scripts]:
    return _PacketScripts if network.topology.window else _Scripts


def simulate(
    programs: Sequence[Program | GraphProgram],
    where: Model | Network = DEFAULT,
    itemsize: int = 4,
    roles: Sequence[int] | None = None,
    runs: int = 1,
) -> Timeline:
    """Predict the timeline of all ranks' programs (their sends, receives and computations) on a simulated network.

    Args:
        programs: The program of each rank, or of each role if `roles` is given.
        where: A network, or a cost model for ranks that each have their own host.
        itemsize: Bytes per element, for programs that do not specify a dtype.
        roles: For each rank, the index in `programs` of the program that represents it. Ranks with the same index
            (role) behave identically, so only one of them is simulated. It receives the messages sent to any of them.
        runs: Number of back-to-back executions of each program.

    Returns:
        The events, the critical path and the total time.

    Raises:
        ScheduleError: If the programs deadlock or use shared memory.
    """
    if isinstance(where, Model):  # messages cost no processor time unless the model has a gap
        where = Network(from_cost_model(replace(where, gap=where.gap or 0.0), len(programs)))
    return _scripts_for(where)(
        programs, where, itemsize, range(len(programs)) if roles is None else roles, runs
    ).simulate()


def programs_of(schedule: Schedule, nbytes: int, segment_nbytes: int) -> Iterator[Program]:
    """Yield each rank's program (its sends, receives and reductions) for a schedule on `nbytes` of float32 data.

    Transfers are split into messages of about `segment_nbytes` bytes.
    """
    count = max(1, nbytes // 4)
    chunk_map = ChunkMap.near_equal(schedule, count, count if schedule.input_chunks else 0)
    return (lower(schedule, rank, chunk_map, max(1, segment_nbytes // 4)) for rank in range(schedule.size))


def check_packets(schedule: Schedule, nbytes: int, eager: int, calls: int) -> None:
    """Raise a `ValueError` if `calls` executions of a schedule have too many packets to simulate one by one.

    `eager` is MPI's eager limit in bytes, which affects how transfers are split into messages.
    """
    per_chunk = max(1, nbytes) / schedule.chunks / min(segment_between_hosts(nbytes, eager), packets.PACKET)
    count = calls * sum(np.ceil(step.rows().count * per_chunk).sum() for step in schedule.steps)
    if count > MOST_PACKETS:
        raise ValueError(
            f"{schedule.name} on {schedule.size} ranks has {count:.1e} packets, but at most {MOST_PACKETS:.0e} "
            "can be simulated: use fewer ranks, bytes or calls, or flow-level simulation (a topology that is not "
            "virtual and sets no `window`)"
        )


def simulate_plan(schedule: Schedule, nbytes: int, network: Network, calls: int = 1) -> Outcome:
    """Simulate `calls` back-to-back calls of a collective on a CPU buffer of `nbytes` bytes.

    The ranks send the same messages as they would with a real `hpcdist.plan` for this schedule.

    Raises:
        ValueError: If the simulation would need more than `MOST_PACKETS` packets.
        ScheduleError: If a required link has zero bandwidth.
    """
    check_packets(schedule, nbytes, network.topology.eager, calls)
    segment = segment_between_hosts(nbytes, network.topology.eager, network.topology.nic)
    programs = [*programs_of(schedule, nbytes, segment)]
    work, numbers, _ = _scripts_for(network)(programs, network, 4, range(schedule.size), calls).workload()
    ranks, late = np.arange(schedule.size), np.linspace(0, SKEW * nbytes / network.topology.nic, schedule.size)
    work.order(work.add("start", ranks, 0.0, np.full((len(ranks), 1), NONE), late), numbers[ranks])
    return work.simulate()
