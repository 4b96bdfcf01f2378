"""Turn one rank's program on device memory into a flat graph of sends, receives, launches, copies and events.

GPU work follows GPU work by stream order or through an event. For every other dependency the host polls, so a message
starts only after the kernel that produces it, and no shared stream ever waits for the caller or for another rank.

On the path "peer", a message becomes two empty ones. The sender announces that its data is ready. The receiver reads
the data from the sender's memory, and then acknowledges it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Hashable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

from hpcdist.collectives.run.gpu.peer_memory import blocks_to_fill_links, fused_sums, fusion_groups
from hpcdist.schedule.program import HERE, Location, Operation, OpKind, Program

BUFFER, INPUT, SCRATCH, DEVICE_SCRATCH, FIRST_IMPORT = range(5)  # the regions of a rank's memory
NOWHERE = -1  # in place of a lane or an element


class NodeKind(IntEnum):
    """The action of a node."""

    SEND = 0
    RECEIVE = 1
    LAUNCH = 2
    COPY = 3
    EVENT = 4  # only records its event


class RegionElement(NamedTuple):
    """An element of a region."""

    region: int
    start: int


class Span(NamedTuple):
    """A range of this rank's memory that `peer` maps, or that has the size of a range of `peer` which it maps."""

    peer: int
    place: RegionElement
    length: int


@dataclass(eq=False, slots=True)
class Node:
    """A message or a unit of GPU work.

    Attributes:
        kind: Its action.
        operation: The operation of the program that it belongs to, if any.
        priority: Of the nodes that can start, the lowest starts first.
        places: Its `target_count` targets, followed by its sources. A message has one place, or none if it is empty.
        count: The number of elements at each place.
        first: The first element of the buffer that it concerns, or NOWHERE if it has the same size in every run.
        stream: For GPU work, a field of `SharedStreams`, or "" for the caller's stream.
        follows: The nodes on other streams for whose events its stream waits.
        on_start: The nodes that wait for its start.
        on_done: The nodes that wait until the host has seen its end.
        dependencies: The number of nodes that it waits for.
        lane: If the host polls it, the queue in which it ends in order: its stream, or its direction, peer and tag.
        number: Its index in the graph.
        note: That of its event in a timeline, or 0 if it is not recorded.
        witnessed: The recorded nodes whose end the host sees with this one's.
        most_blocks: The bound of its kernel's grid, or 0.
    """

    kind: NodeKind
    operation: Operation | None
    priority: tuple[int, ...]
    places: tuple[RegionElement, ...] = ()
    count: int = 0
    first: int = NOWHERE
    target_count: int = 1
    stream: str = ""
    peer: int = HERE
    is_acknowledgement: bool = False
    follows: list[Node] = field(default_factory=list)
    on_start: list[Node] = field(default_factory=list)
    on_done: list[Node] = field(default_factory=list)
    dependencies: int = 0
    has_event: bool = False
    lane: int = NOWHERE
    number: int = 0
    note: int = 0
    witnessed: tuple[Node, ...] = ()
    most_blocks: int = 0

    @property
    def announced(self) -> int:
        """The elements that an empty message stands for in a timeline."""
        return self.operation.count if self.operation and not self.places else 0

    @property
    def is_message(self) -> bool:
        """Whether the node is a send or a receive."""
        return self.kind <= NodeKind.RECEIVE

    @property
    def queue(self) -> Hashable:
        """The stream, or the direction, peer and tag."""
        return (self.kind, self.peer, self.is_acknowledgement) if self.is_message else self.stream

    def wait_for(self, earlier: Node) -> None:
        """Make this node depend on `earlier`."""
        self.dependencies += 1
        is_stream_ordered = bool(self.stream and earlier.stream)
        (earlier.on_start if is_stream_ordered else earlier.on_done).append(self)
        if not earlier.is_message and self.stream != earlier.stream:
            earlier.has_event = True
            if is_stream_ordered:
                self.follows.append(earlier)


class DeviceGraph:
    """The nodes that carry out `program`. They hold no addresses.

    Args:
        program: This rank's operations.
        mapped_peers: The ranks whose messages take the path "peer".
        copies_input: Whether a run begins by copying the input into the buffer.
        sums_read_peers: Whether a reduction may read a message in the sender's memory, instead of a copy.

    Attributes:
        nodes: The nodes by priority. Node 0 is the event on the caller's stream.
        exports: The ranges that other ranks map, in the order of their `imports`.
        imports: The ranges of other ranks, which are the regions from `FIRST_IMPORT` on.
    """

    def __init__(
        self,
        program: Program,
        mapped_peers: Collection[int] = (),
        copies_input: bool = False,
        sums_read_peers: bool = True,
    ) -> None:
        self.program = program
        self.nodes = [Node(NodeKind.EVENT, None, (-1,), has_event=True)]
        self.exports: list[Span] = []
        self.imports: list[Span] = []
        self._last_message: dict[Hashable, Node] = {}  # by queue
        self._bounds = 0, program.chunk_map.count, program.length, program.outbox_start + program.outbox
        self._imported = {rank: self._share_arrays(rank) for rank in program.reachable if rank != program.rank}
        # For each operation, the nodes that wait for its dependencies, and those whose end completes it.
        self._entries: dict[int, list[Node]] = {}
        self._ends: dict[int, list[Node]] = {}

        if copies_input:
            places = RegionElement(BUFFER, 0), RegionElement(INPUT, 0)
            self._add(Node(NodeKind.COPY, None, (-1,), places, program.chunk_map.count, stream="compute"), self.nodes)
        input_ready = self.nodes[-1]
        self._add_work()
        self._add_messages(mapped_peers, fused_sums(program) if sums_read_peers else {})
        self._add_dependencies(input_ready)
        self._add_last_events()

        self.nodes.sort(key=lambda node: node.priority)
        lanes: dict[Hashable, int] = {}
        for number, node in enumerate(self.nodes):
            node.number = number
            if node.on_done or node.kind not in (NodeKind.LAUNCH, NodeKind.COPY):
                node.lane = lanes.setdefault(node.queue, len(lanes))
        self.lane_count = len(lanes)

    def bound_grids(self, blocks: int | None) -> None:
        """Bound the kernels that access peer memory at `blocks`, or for None at what their links need."""
        for node in self.nodes:
            peers = {self.imports[region - FIRST_IMPORT].peer for region, _ in node.places if region >= FIRST_IMPORT}
            if peers and node.kind is NodeKind.LAUNCH:
                node.most_blocks = blocks_to_fill_links(len(peers)) if blocks is None else blocks

    def _add(self, node: Node, after: Sequence[Node] = ()) -> Node:
        for earlier in after:
            node.wait_for(earlier)
        self.nodes.append(node)
        return node

    # --- memory ---

    def _place(self, location: Location) -> RegionElement:
        region = bisect_right(self._bounds, location.start) - 1
        start = location.start - self._bounds[region]
        return RegionElement(region if location.rank == HERE else self._imported[location.rank] + region, start)

    def _import(self, span: Span) -> RegionElement:
        self.imports.append(span)
        return RegionElement(FIRST_IMPORT + len(self.imports) - 1, 0)

    def _share_arrays(self, peer: int) -> int:
        """Exchange the whole buffer, and any input, with `peer`. Return the region of the peer's buffer."""
        regions = (BUFFER, INPUT) if self.program.reads_input else (BUFFER,)
        spans = [Span(peer, RegionElement(region, 0), self.program.chunk_map.count) for region in regions]
        self.exports += spans
        places = [self._import(span) for span in spans]
        return places[0].region

    def _first(self, operation: Operation) -> int:
        return NOWHERE if self.program.chunk_map.input_chunks else operation.element

    # --- GPU work ---

    def _add_work(self) -> None:
        """Add the reductions, divisions and copies. Within a step, they start in the order of their use."""
        operations = self.program.operations
        first_use: dict[int, int] = {}
        for number, operation in enumerate(operations):
            for earlier in operation.after:
                first_use.setdefault(earlier, number)
        for group in fusion_groups(operations):
            operation = operations[group[0]]
            if operation.kind.waits:
                continue
            targets = [Location(operations[member].owner, operations[member].start) for member in group]
            places = tuple(map(self._place, [*targets, *(operation.operands or targets)]))  # a division is in place
            kind = NodeKind.COPY if operation.kind is OpKind.COPY and len(group) == 1 else NodeKind.LAUNCH
            priority = operation.step, 0, first_use.get(group[0], len(operations))
            node = self._add(Node(kind, operation, priority, places, operation.count, self._first(operation)))
            node.target_count = len(group)
            node.stream = self._stream_for(node)
            for member in group:
                self._entries[member] = self._ends[member] = [node]

    def _stream_for(self, node: Node) -> str:
        """Return the stream for GPU work. Each direction of copying has its own, so that copies and kernels overlap."""
        regions = [place.region for place in node.places]
        if max(regions) >= FIRST_IMPORT:
            return "peer"
        if node.kind is NodeKind.COPY and self.program.staged and SCRATCH in regions:
            return "to_host" if regions[0] == SCRATCH else "from_host"
        return "compute"

    # --- messages ---

    def _add_messages(self, mapped_peers: Collection[int], sums: dict[int, int]) -> None:
        for number, operation in enumerate(self.program.operations):
            if operation.kind is OpKind.BARRIER:
                self._add_barrier(number)
            if operation.kind not in (OpKind.SEND, OpKind.RECV):
                continue
            span = Span(operation.peer, self._place(Location(HERE, operation.start)), operation.count)
            if span.peer not in mapped_peers:
                kind = NodeKind.SEND if operation.kind is OpKind.SEND else NodeKind.RECEIVE
                node = self._message(kind, number, span.peer)
                node.places = (span.place,)
                node.count = span.length
                node.first = self._first(operation)
                self._entries[number] = self._ends[number] = [node]
            elif operation.kind is OpKind.SEND:
                self.exports.append(span)
                ready = self._message(NodeKind.SEND, number, span.peer)
                self._ends[number] = [self._message(NodeKind.RECEIVE, number, span.peer, is_acknowledgement=True)]
                self._entries[number] = [ready, *self._ends[number]]
            else:
                self._add_peer_receive(number, span, sums.get(number))

    def _message(self, kind: NodeKind, number: int, peer: int, is_acknowledgement: bool = False) -> Node:
        """Add an empty message for operation `number`. Within a step, the receives are posted first."""
        operation = self.program.operations[number]
        priority = operation.step, operation.kind is OpKind.SEND, number
        node = self._add(Node(kind, operation, priority, peer=peer, is_acknowledgement=is_acknowledgement))
        if previous := self._last_message.get(node.queue):  # MPI matches messages in the order of their starts
            previous.on_start.append(node)
            node.dependencies += 1
        self._last_message[node.queue] = node
        return node

    def _add_peer_receive(self, number: int, span: Span, reduction: int | None) -> None:
        """Read a message in the sender's memory: with the operation `reduction`, or else with a copy."""
        ready = self._message(NodeKind.RECEIVE, number, span.peer)
        remote = self._import(span)
        if reduction is None:
            reader = self._add(Node(NodeKind.COPY, ready.operation, ready.priority, (span.place, remote), span.length))
        else:
            (reader,) = self._ends[reduction]
            reader.places = tuple(remote if place == span.place else place for place in reader.places)
        reader.stream = "peer"
        reader.wait_for(ready)
        self._message(NodeKind.SEND, number, span.peer, is_acknowledgement=True).wait_for(reader)
        self._entries[number] = self._ends[number] = [reader]

    def _add_barrier(self, number: int) -> None:
        """Add a dissemination barrier: in round k, a rank notifies the rank that is 2**k places ahead."""
        ranks = self.program.reachable
        me = ranks.index(self.program.rank)
        previous_round: list[Node] = []
        for power in range((len(ranks) - 1).bit_length()):
            receive = self._message(NodeKind.RECEIVE, number, ranks[me - (1 << power)])
            send = self._message(NodeKind.SEND, number, ranks[(me + (1 << power)) % len(ranks)])
            for earlier in previous_round:
                send.wait_for(earlier)
            self._entries.setdefault(number, [send])
            self._ends[number] = previous_round = [receive, send]

    # --- order ---

    def _add_dependencies(self, input_ready: Node) -> None:
        """Add the program's dependencies, and make every access to the caller's arrays follow `input_ready`."""
        operations = self.program.operations
        edges: list[tuple[Node, Node]] = []
        for number, operation in enumerate(operations):
            after = [node for earlier in operation.after for node in self._ends[earlier]]
            follows_work = any(not operations[earlier].kind.waits for earlier in operation.after)
            receives_into_scratch = operation.kind is OpKind.RECV and operation.start >= self.program.inbox_start
            if not (follows_work or receives_into_scratch):
                after.append(input_ready)
            edges += [(node, earlier) for node in self._entries[number] for earlier in after if earlier is not node]
        for node, earlier in dict.fromkeys(edges):
            node.wait_for(earlier)

    def _add_last_events(self) -> None:
        """Add one event to each stream with work that nothing waits for, so that the host sees the run end."""
        leaves = [node for node in self.nodes if node.stream and not (node.on_start or node.on_done)]
        priority = (len(self.program.schedule.steps) + 1,)
        for stream in dict.fromkeys(node.stream for node in leaves):
            last = Node(NodeKind.EVENT, None, priority, stream=stream, has_event=True)
            self._add(last, [node for node in leaves if node.stream == stream])
