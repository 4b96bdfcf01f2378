"""Translate a computation graph into per-rank programs: ordered operations, and buffers that reuse memory."""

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
from hpcdist.graph.memory import ALWAYS, MemoryPlan, MemoryRequest, Slot
from hpcdist.graph.transition import Transition, transition
from hpcdist.schedule.layout import Layout
from hpcdist.schedule.lower import Hazards
from hpcdist.schedule.lower import lower as lower_schedule
from hpcdist.schedule.program import HERE, Argument, Counter, Location, Operation, OpKind, Task
from hpcdist.schedule.segments import SEGMENT
from hpcdist.util.sizes import format_bytes

WHOLE, INBOX = ">whole", ">inbox"  # name suffixes of a node's full-size workspace and its reduction inbox


@dataclass(frozen=True)
class GraphProgram:
    """The operations that one rank executes for a computation graph, and the layout of its memory.

    Attributes:
        name: The name of the graph.
        rank: The rank that runs the program.
        nodes: The names of all nodes, indexed by `Operation.node`.
        operations: The operations, in an order that respects their dependencies.
        slots: The memory regions that hold the buffers. Together they form one contiguous element address space.
        arrays: The location of each graph input and output, keyed by (buffer name, device).
        reachable: The ranks whose memory this program accesses directly. Always empty for graphs.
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
        """Total size of the rank's memory for the graph, in elements."""
        return sum(slot.count for slot in self.slots)

    @cached_property
    def _ends(self) -> list[int]:
        return list(accumulate(slot.count for slot in self.slots))

    def slot_at(self, start: int) -> Slot:
        """Return the memory region that contains the element at offset `start` of the rank's memory."""
        return self.slots[bisect_right(self._ends, start)]


def lower(
    graph: Graph,
    rank: int,
    placement: Sequence[int] | Mapping[int, int] | None = None,
    *,
    segment_nbytes: int = SEGMENT,
    most_nbytes: float = math.inf,
) -> GraphProgram:
    """Translate a computation graph into the operations and the memory layout of one rank.

    Args:
        graph: The graph.
        rank: The rank to generate the program for.
        placement: The rank of each device. Several devices may share a rank. Default: device i is on rank i.
        segment_nbytes: The size in bytes of the segments into which messages are split.
        most_nbytes: The rank's memory limit in bytes.

    Returns:
        The rank's operations and memory layout.

    Raises:
        GraphError: If the graph is invalid, a device has no rank, or the memory limit is exceeded.
    """
    last = max(graph.devices, default=-1)
    place_of = range(last + 1) if placement is None else placement
    if not isinstance(place_of, Mapping) and last >= len(place_of):
        raise GraphError(
            f"{graph.name} uses device {last}, but placement has only {len(place_of)} entries. "
            "It must list one rank for each device."
        )
    devices = [device for device in graph.devices if place_of[device] == rank]
    nodes, memory = _planned(graph, devices)
    if memory.nbytes > most_nbytes:
        place, largest = memory.peak(len(nodes))
        where = nodes[place].name if nodes else "its inputs"
        raise GraphError(
            f"{graph.name} needs {format_bytes(memory.nbytes)} on rank {rank}, which may use "
            f"{format_bytes(int(most_nbytes))}; the peak is at {where}. Largest buffers: {largest}."
        )
    linking = _DependencyLinker(graph)
    for node in nodes:
        mine = [device for device in devices if device in node.devices]
        parts = sorted(
            chain(*(_parts(node, memory, device, segment_nbytes) for device in mine)), key=_KeyedOperation.place
        )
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


class _DependencyLinker:
    """Collects a rank's operations and derives their dependencies from memory accesses and the graph's node order."""

    def __init__(self, graph: Graph) -> None:
        self.graph, self.hazards = graph, Hazards()
        self.operations: list[Operation] = []
        self.ends: dict[int, set[int]] = {}  # node -> its operations that have no successor within the node

    def add(self, node: Node, operations: Sequence[Operation]) -> None:
        """Append the operations of a graph node and record their dependencies. They must be in execution order."""
        predecessors = set().union(*(self.ends.get(earlier, ()) for earlier in self.graph.earlier[node.number]))
        ends: set[int] = set()
        for op in operations:
            number, before = len(self.operations), set(predecessors)
            for _, start, stop, writes in op.accesses():
                before |= (self.hazards.write if writes else self.hazards.read)(number, start, stop)
            ends = (ends - before) | {number}
            self.operations.append(replace(op, node=node.number, after=tuple(sorted(before))))
        self.ends[node.number] = ends


# --- memory ---


def memory_of(graph: Graph, device: int) -> MemoryPlan:
    """Return how the graph's buffers are laid out in the memory of a rank that runs only `device`."""
    return _planned(graph, [device])[1]


def _planned(graph: Graph, devices: Sequence[int]) -> tuple[list[Node], MemoryPlan]:
    """Return the graph nodes that involve `devices`, in order, and the memory layout of a rank that runs them."""
    nodes = [node for node in graph.sequence() if not {*devices}.isdisjoint(node.devices)]
    return nodes, MemoryPlan([*_buffers(graph, nodes, devices), *_scratch(nodes, devices)])


def _buffers(graph: Graph, nodes: Sequence[Node], devices: Sequence[int]) -> Iterator[MemoryRequest]:
    """Yield the size and lifetime of each buffer on the given devices.

    A buffer lives from the graph node that writes it to the last one that reads it. Graph inputs and outputs live
    forever. To let transfers overlap with computation, the lifetime of a received or sent buffer is extended to the
    preceding or following compute node.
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
            yield MemoryRequest(name, device, first, last, buffer.form.dtype, _elements(buffer, device))


def _scratch(nodes: Sequence[Node], devices: Sequence[int]) -> Iterator[MemoryRequest]:
    """Yield requests for the temporary memory that graph nodes need to redistribute arrays.

    The memory stays reserved during the following graph node, so that the two nodes can overlap.
    """
    for place, node in enumerate(nodes):
        if isinstance(node, Move) and (change := _transition_of(node)).whole:
            form = node.fills[0].form
            for device in {*devices} & {*node.devices}:
                ends = device, place, place + 1, form.dtype
                if not _is_whole(change, device):
                    yield MemoryRequest(node.name + WHOLE, *ends, change.after.length * form.row_elements)
                if inbox := _lowered(change, device, form.row_elements, ALWAYS)[1]:
                    yield MemoryRequest(node.name + INBOX, *ends, inbox)


def _shape(buffer: Buffer, device: int) -> tuple[int, ...]:
    """Return the shape of the part of `buffer` that `device` holds."""
    return (buffer.form.layout.rows(device), *buffer.form.row)


def _elements(buffer: Buffer, device: int) -> int:
    """Return the local element count of `buffer`, but at least 1, so that empty buffers also have an address."""
    return max(1, math.prod(_shape(buffer, device)))


def _argument(buffer: Buffer, memory: MemoryPlan, device: int) -> Argument:
    return Argument(memory.start(buffer.name, device), _shape(buffer, device))


# --- nodes ---


class _KeyedOperation(NamedTuple):
    """An operation of one device, with a sort key that orders messages identically on the sender and the receiver.

    Within a step, sends come first (phase 0), then receives (1), then local work (2).
    """

    step: int
    phase: int
    src: int
    dst: int
    operation: Operation

    def place(self) -> tuple[int, ...]:
        """Return the key that sorts messages identically on sender and receiver: (step, phase, source, target)."""
        return self[:-1]


def _parts(node: Node, memory: MemoryPlan, device: int, segment_nbytes: int) -> Iterator[_KeyedOperation]:
    """Yield the operations that `device` runs for the graph node `node`, each with its sort key."""
    if isinstance(node, Move):
        yield from _MoveLowering(node, memory, device).parts(segment_nbytes)
    if isinstance(node, Compute):
        reads, fills = (
            [_argument(buffer, memory, device) for buffer in buffers] for buffers in (node.reads, node.fills)
        )
        task = Task(node.name, node.function, tuple(reads), tuple(fills), node.seconds)
        yield _work(device, Operation(OpKind.COMPUTE, 0, 0, 0, task=task))


def _work(device: int, operation: Operation) -> _KeyedOperation:
    return _KeyedOperation(operation.step, 2, device, device, operation)


def _transition_of(node: Move) -> Transition:
    return transition(node.reads[0].form.layout, node.fills[0].form.layout, node.algorithm, node.counted)


def _is_whole(change: Transition, device: int) -> bool:
    """Return whether `device` holds the whole array, contiguously, after the redistribution `change`.

    Its output buffer can then serve as the workspace.
    """
    return change.after.held(device) == ((0, (device, 0, change.after.length)),)


@lru_cache(maxsize=4096)
def _lowered(change: Transition, device: int, row: int, segment: int) -> tuple[tuple[Operation, ...], int]:
    """Return a device's operations for the transition `change`, and the elements it needs for staging received data.

    The offsets are not yet mapped to the rank's memory, so graph nodes with the same redistribution share the result.
    """
    program = lower_schedule(change.schedule, change.ranks.index(device), change.chunk_map(device, row), segment)
    return program.operations, program.inbox


class _MoveLowering:
    """Generates one device's operations for a graph node that redistributes an array."""

    def __init__(self, node: Move, memory: MemoryPlan, device: int) -> None:
        self.node, self.memory, self.device, self.change = node, memory, device, _transition_of(node)
        self.row = node.fills[0].form.row_elements
        self.source, self.made = (memory.start(buffers[0].name, device) for buffers in (node.reads, node.fills))
        self.whole = self.made if _is_whole(self.change, device) else memory.start(node.name + WHOLE, device)

    def parts(self, segment_nbytes: int) -> Iterator[_KeyedOperation]:
        """Yield the device's sends, receives and local operations, with offsets into the rank's memory."""
        change, device = self.change, self.device
        segment = ALWAYS if self.node.counted else max(1, segment_nbytes // self.node.fills[0].form.dtype.itemsize)
        operations, _ = _lowered(change, device, self.row, segment)
        if change.whole:
            yield from self._copies(change.before, self.source, -1)
        yield from self._bounds()
        for op in operations:
            peer = change.ranks[op.peer]
            there = replace(
                op,
                start=self._place(op.start),
                stop=self._place(op.start) + op.count,
                peer=peer,
                operands=tuple(Location(HERE, self._place(place.start)) for place in op.operands),
                counter=self._counter(op),
            )
            if op.kind is OpKind.SEND:
                yield _KeyedOperation(op.step, 0, device, peer, there)
            elif op.kind is OpKind.RECV:
                yield _KeyedOperation(op.step, 1, peer, device, there)
            else:
                yield _work(device, there)
        if change.whole and self.whole != self.made:
            yield from self._copies(change.after, self.made, len(change.schedule.steps))

    def _place(self, start: int) -> int:
        """Translate an element offset in the redistribution's schedule to an offset in the rank's memory."""
        if self.change.whole:
            inbox = self.change.after.length * self.row
            return (
                self.whole + start
                if start < inbox
                else self.memory.start(self.node.name + INBOX, self.device) + start - inbox
            )
        made = self.change.after.rows(self.device) * self.row
        return self.made + start if start < made else self.source + start - made

    def _copies(self, layout: Layout, held: int, step: int) -> Iterator[_KeyedOperation]:
        """Yield operations that copy the device's rows, stored at offset `held`, to or from a whole-array workspace.

        A negative `step` copies into the workspace; any other copies out of it.
        """
        for at, piece in layout.held(self.device):
            count = (piece.stop - piece.start) * self.row
            inside, outside = self.whole + piece.start * self.row, held + at * self.row
            source, target = (outside, inside) if step < 0 else (inside, outside)
            if count:
                yield _work(
                    self.device,
                    Operation(OpKind.COPY, step, target, target + count, operands=(Location(HERE, source),)),
                )

    # --- variable-length rows ---

    def _bounds(self) -> Iterator[_KeyedOperation]:
        """For variable-length rows, yield operations that wait for the row lengths and check that they are in range."""
        if self.node.counted:
            for counts in self.node.reads[1:]:
                start, shape = _argument(counts, self.memory, self.device)
                if shape[0]:
                    most = self.node.fills[0].form.row[0]
                    yield _work(self.device, Operation(OpKind.WAIT_COUNT, -1, start, start + shape[0], most=most))

    def _counter(self, op: Operation) -> Counter | None:
        """Return the location of the count that gives the length of a variable-length message, or None."""
        if not (self.node.counted and op.kind.waits):
            return None
        sends = op.kind is OpKind.SEND
        row = (self._place(op.start) - (self.source if sends else self.made)) // self.row
        counts = self.node.reads[1 if sends else 2]
        return Counter(self.memory.start(counts.name, self.device) + row, self.row // self.node.fills[0].form.row[0])
