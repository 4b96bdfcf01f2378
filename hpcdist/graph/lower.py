"""From a graph to the program of each rank: its nodes in the one order of all ranks, in memory that is used again."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from itertools import accumulate, chain
from typing import NamedTuple

from hpcdist.errors import GraphError
from hpcdist.graph.graph import Buffer, Compute, Graph, Move, Node
from hpcdist.graph.memory import ALWAYS, MemoryPlan, Need, Slot
from hpcdist.graph.transition import Transition, transition
from hpcdist.schedule.layout import Layout
from hpcdist.schedule.lower import SEGMENT, Hazards
from hpcdist.schedule.lower import lower as lower_schedule
from hpcdist.schedule.program import HERE, Argument, Counter, Kind, Operation, Place, Task
from hpcdist.util.sizes import format_bytes

WHOLE, INBOX = ">whole", ">inbox"  # behind a node's name: memory for the whole array, and for what is to be added


@dataclass(frozen=True)
class GraphProgram:
    """All that one rank does for a graph.

    Attributes:
        name: Of the graph.
        rank: Whose part.
        nodes: Names of all nodes, by the number that operations have.
        operations: Each after those that it depends on.
        slots: Its memory: arrays, one behind the other.
        arrays: By name and device, where each buffer lies that the caller fills, or finds filled.
        reachable: Ranks whose memory this one works in: none.
    """

    name: str
    rank: int
    nodes: tuple[str, ...]
    operations: tuple[Operation, ...]
    slots: tuple[Slot, ...]
    arrays: Mapping[tuple[str, int], Argument]
    reachable: tuple[int, ...] = ()

    @property
    def length(self) -> int:
        """Elements of its memory."""
        return sum(slot.count for slot in self.slots)

    @cached_property
    def _ends(self) -> list[int]:
        return list(accumulate(slot.count for slot in self.slots))

    def slot_at(self, start: int) -> Slot:
        """The slot of an element."""
        return self.slots[bisect_right(self._ends, start)]


def lower(
    graph: Graph,
    rank: int,
    placement: Sequence[int] | None = None,
    *,
    segment_nbytes: int = SEGMENT,
    most_nbytes: float = math.inf,
) -> GraphProgram:
    """The program of a rank.

    Args:
        graph: What all ranks do together.
        rank: Whose part to take.
        placement: The rank of each device, of which several may share one; that of its own number if None.
        segment_nbytes: Bytes of the pieces in which messages travel.
        most_nbytes: Bytes of memory that the rank may use.

    Raises:
        GraphError: the graph has a fault, a device has no rank, or the rank has too little memory.
    """
    last = max(graph.devices, default=-1)
    place_of = range(last + 1) if placement is None else placement
    if last >= len(place_of):
        raise GraphError(f"{graph.name} has a device {last}, and only {len(place_of)} devices are placed on ranks.")
    devices = [device for device in graph.devices if place_of[device] == rank]
    nodes, memory = _planned(graph, devices)
    if memory.nbytes > most_nbytes:
        place, largest = memory.peak(len(nodes))
        raise GraphError(
            f"{graph.name} needs {format_bytes(memory.nbytes)} on rank {rank}, which may use "
            f"{format_bytes(int(most_nbytes))}; most at {nodes[place].name}, where there are {largest}."
        )
    linking = _Linking(graph)
    for node in nodes:
        mine = [device for device in devices if device in node.devices]
        parts = sorted(chain(*(_parts(node, memory, device, segment_nbytes) for device in mine)), key=_Part.place)
        linking.add(node, [replace(op, peer=place_of[op.peer]) if op.kind.waits else op for *_, op in parts])
    arrays = {
        (need.name, need.device): _argument(graph.buffers[need.name], memory, need.device)
        for need in memory.needs
        if need.last == ALWAYS
    }
    return GraphProgram(
        graph.name,
        rank,
        tuple(node.name for node in graph.nodes),
        tuple(linking.operations),
        tuple(memory.slots),
        arrays,
    )


class _Linking:
    """The operations of a rank, each with those that must be complete before it."""

    def __init__(self, graph: Graph) -> None:
        self.graph, self.hazards = graph, Hazards()
        self.operations: list[Operation] = []
        self.ends: dict[int, set[int]] = {}  # by node, its operations that no other of it waits for

    def add(self, node: Node, operations: Sequence[Operation]) -> None:
        """All operations of a node, in an order in which they may run."""
        told = set().union(*(self.ends.get(earlier, ()) for earlier in self.graph.earlier[node.number]))
        ends: set[int] = set()
        for op in operations:
            number, before = len(self.operations), set(told)
            for _, start, stop, writes in op.accesses():
                before |= (self.hazards.write if writes else self.hazards.read)(number, start, stop)
            ends = (ends - before) | {number}
            self.operations.append(replace(op, node=node.number, after=tuple(sorted(before))))
        self.ends[node.number] = ends


# --- memory ---


def memory_of(graph: Graph, device: int) -> MemoryPlan:
    """What a rank needs that has just this device."""
    return _planned(graph, [device])[1]


def _planned(graph: Graph, devices: Sequence[int]) -> tuple[list[Node], MemoryPlan]:
    """(its nodes in their order, its memory) of a rank with these devices."""
    nodes = [node for node in graph.sequence() if not {*devices}.isdisjoint(node.devices)]
    return nodes, MemoryPlan([*_buffers(graph, nodes, devices), *_scratch(nodes, devices)])


def _buffers(graph: Graph, nodes: Sequence[Node], devices: Sequence[int]) -> Iterator[Need]:
    """Memory for buffers: from the node that fills one to the last that reads it, or always if it is the caller's.

    What is received has its memory from the function before on, and what is sent until the one behind has run, so that
    messages travel while functions run.
    """
    used: dict[str, list[int]] = {}
    calls = [-1, *(place for place, node in enumerate(nodes) if isinstance(node, Compute)), len(nodes)]
    for place, node in enumerate(nodes):
        for buffer in (*node.reads, *node.fills):
            used.setdefault(buffer.name, []).append(place)
    for name, buffer in graph.buffers.items():
        holders = [device for device in devices if device in buffer.form.layout.ranks]
        first, last = -ALWAYS, ALWAYS
        if holders and buffer.maker >= 0 and name not in graph.kept:
            first, last = used[name][0], used[name][-1]
            if isinstance(graph.nodes[buffer.maker], Move):
                first = calls[bisect_left(calls, first) - 1]
            if isinstance(nodes[last], Move):
                last = calls[bisect_left(calls, last)]
        for device in holders:
            yield Need(name, device, first, last, buffer.form.dtype, _elements(buffer, device))


def _scratch(nodes: Sequence[Node], devices: Sequence[int]) -> Iterator[Need]:
    """What transitions need beside; for one node longer than they take, so that the next may begin meanwhile."""
    for place, node in enumerate(nodes):
        if isinstance(node, Move) and (way := _way(node)).whole:
            form = node.fills[0].form
            for device in {*devices} & {*node.devices}:
                ends = device, place, place + 1, form.dtype
                if not _is_whole(way, device):
                    yield Need(node.name + WHOLE, *ends, way.after.length * form.row_elements)
                if inbox := _lowered(way, device, form.row_elements, ALWAYS)[1]:
                    yield Need(node.name + INBOX, *ends, inbox)


def _shape(buffer: Buffer, device: int) -> tuple[int, ...]:
    """Of what a device holds of a buffer."""
    return (buffer.form.layout.rows(device), *buffer.form.row)


def _elements(buffer: Buffer, device: int) -> int:
    """At least 1, so that what is empty has a place, too."""
    return max(1, math.prod(_shape(buffer, device)))


def _argument(buffer: Buffer, memory: MemoryPlan, device: int) -> Argument:
    return Argument(memory.start(buffer.name, device), _shape(buffer, device))


# --- nodes ---


class _Part(NamedTuple):
    """An operation on a device, by what puts those of all devices of a rank in one order at both ends of messages.

    In each step comes what is sent, then what is received, then the work.
    """

    step: int
    phase: int
    src: int
    dst: int
    operation: Operation

    def place(self) -> tuple[int, ...]:
        """By which it is sorted."""
        return self[:-1]


def _parts(node: Node, memory: MemoryPlan, device: int, segment_nbytes: int) -> Iterator[_Part]:
    """What a device does for a node."""
    if isinstance(node, Move):
        yield from _Moving(node, memory, device).parts(segment_nbytes)
    if isinstance(node, Compute):
        reads, fills = ([_argument(buffer, memory, device) for buffer in each] for each in (node.reads, node.fills))
        task = Task(node.name, node.function, tuple(reads), tuple(fills), node.seconds)
        yield _work(device, Operation(Kind.COMPUTE, 0, 0, 0, task=task))


def _work(device: int, operation: Operation) -> _Part:
    return _Part(operation.step, 2, device, device, operation)


def _way(node: Move) -> Transition:
    return transition(node.reads[0].form.layout, node.fills[0].form.layout, node.algorithm, node.counted)


def _is_whole(way: Transition, device: int) -> bool:
    """Whether a device ends with the whole array in one piece, so that the transition can work there."""
    return way.after.held(device) == ((0, (device, 0, way.after.length)),)


@lru_cache(maxsize=4096)
def _lowered(way: Transition, device: int, row: int, segment: int) -> tuple[tuple[Operation, ...], int]:
    """(operations, elements of the inbox) of a device, in elements of its own; many nodes move alike."""
    program = lower_schedule(way.schedule, way.ranks.index(device), way.chunk_map(device, row), segment)
    return program.operations, program.inbox


class _Moving:
    """A transition on a device."""

    def __init__(self, node: Move, memory: MemoryPlan, device: int) -> None:
        self.node, self.memory, self.device, self.way = node, memory, device, _way(node)
        self.row = node.fills[0].form.row_elements
        self.source, self.made = (memory.start(each[0].name, device) for each in (node.reads, node.fills))
        self.whole = self.made if _is_whole(self.way, device) else memory.start(node.name + WHOLE, device)

    def parts(self, segment_nbytes: int) -> Iterator[_Part]:
        """All that is done."""
        way, device = self.way, self.device
        segment = ALWAYS if self.node.counted else max(1, segment_nbytes // self.node.fills[0].form.dtype.itemsize)
        operations, _ = _lowered(way, device, self.row, segment)
        if way.whole:
            yield from self._copies(way.before, self.source, -1)
        yield from self._bounds()
        for op in operations:
            peer = way.ranks[op.peer]
            there = replace(
                op,
                start=self._place(op.start),
                stop=self._place(op.start) + op.count,
                peer=peer,
                operands=tuple(Place(HERE, self._place(place.start)) for place in op.operands),
                counter=self._counter(op),
            )
            if op.kind is Kind.SEND:
                yield _Part(op.step, 0, device, peer, there)
            elif op.kind is Kind.RECV:
                yield _Part(op.step, 1, peer, device, there)
            else:
                yield _work(device, there)
        if way.whole and self.whole != self.made:
            yield from self._copies(way.after, self.made, len(way.schedule.steps))

    def _place(self, start: int) -> int:
        """In the rank's memory, what lies at `start` in that of which the schedule speaks."""
        if self.way.whole:
            inbox = self.way.after.length * self.row
            return (
                self.whole + start
                if start < inbox
                else self.memory.start(self.node.name + INBOX, self.device) + start - inbox
            )
        made = self.way.after.rows(self.device) * self.row
        return self.made + start if start < made else self.source + start - made

    def _copies(self, layout: Layout, held: int, step: int) -> Iterator[_Part]:
        """Between what the device holds and the whole array: into that at first, out of it after the last step."""
        for at, piece in layout.held(self.device):
            count = (piece.stop - piece.start) * self.row
            inside, outside = self.whole + piece.start * self.row, held + at * self.row
            source, target = (outside, inside) if step < 0 else (inside, outside)
            if count:
                yield _work(
                    self.device, Operation(Kind.COPY, step, target, target + count, operands=(Place(HERE, source),))
                )

    # --- rows that are sent in part ---

    def _bounds(self) -> Iterator[_Part]:
        """Wait for the counts."""
        if self.node.counted:
            for counts in self.node.reads[1:]:
                start, shape = _argument(counts, self.memory, self.device)
                if shape[0]:
                    most = self.node.fills[0].form.row[0]
                    yield _work(self.device, Operation(Kind.WAIT_COUNT, -1, start, start + shape[0], most=most))

    def _counter(self, op: Operation) -> Counter | None:
        """Where it says how much of a message is sent."""
        if not (self.node.counted and op.kind.waits):
            return None
        sends = op.kind is Kind.SEND
        row = (self._place(op.start) - (self.source if sends else self.made)) // self.row
        counts = self.node.reads[1 if sends else 2]
        return Counter(self.memory.start(counts.name, self.device) + row, self.row // self.node.fills[0].form.row[0])
