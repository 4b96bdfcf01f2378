"""Executor for device memory: the host drives the messages, and copies and reductions run on the GPU's streams.

`graph` turns the program into a graph. This module binds it, and `compiled` or `reference` runs it.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from mpi4py import MPI

from hpcdist.collectives.run.bind import describe_operation
from hpcdist.collectives.run.gpu.graph import BUFFER, INPUT, NOWHERE, DeviceGraph, Node, NodeKind, RegionElement
from hpcdist.collectives.run.gpu.peer_memory import READY, WRITTEN
from hpcdist.collectives.run.lifecycle import Bound, Loan
from hpcdist.collectives.run.operations import Call
from hpcdist.collectives.run.stream_order import prepare
from hpcdist.device.accelerator import Accelerator, DeviceArray
from hpcdist.device.shared_streams import shared_streams
from hpcdist.schedule.order import ExecutorAction
from hpcdist.schedule.program import OpKind
from hpcdist.transport.cuda_ipc import TOKEN, PeerMemory, packed
from hpcdist.transport.mpi import MpiTransport
from hpcdist.util.recorder import CallSpans, Kind


class DeviceRun(Bound):
    """A collective on device arrays. It follows the caller's current stream, and completes with all its GPU work.

    The constructor is local, and `connect` must follow it. `_position` is the index of the first node in flight.

    Args:
        graph: This rank's graph.
        transport: Carries the messages.
        tag: Their tag. No other plan in flight between these ranks may use it.
        device: The GPU.
        op: The reduction operator.
        regions: The arrays of the graph's own regions, or None for those that it does not use.
    """

    executor = "gpu_streams"
    is_graph = True

    def __init__(
        self, graph: DeviceGraph, transport: MpiTransport, tag: int, device: Accelerator, op: str, regions: Sequence
    ) -> None:
        program = graph.program
        self.graph = graph
        self._transport = transport
        self._tag = tag
        self._device = device
        self._op = op
        self._dtype = regions[BUFFER].dtype
        self._integers = np.dtype(f"i{min(self._dtype.itemsize, 4)}")
        self._streams = shared_streams(device)
        self._regions = [*regions]
        self._count = program.chunk_map.count
        self._tokens = []
        for span in graph.exports:
            array = self._view(span.place, span.length)
            transport.exported.setdefault(tag, []).append(array)
            self._tokens.append((packed(device.share(array)), span.peer))
        launches = {node.operation.kind for node in graph.nodes if node.operation and node.kind is NodeKind.LAUNCH}
        if launches - {OpKind.COPY}:
            prepare(device, op, self._dtype, many=bool(program.reachable))
        if OpKind.COPY in launches:
            prepare(device, "sum", self._integers, many=True)
        if program.reachable:
            self.executor = "gpu_peer_memory"
        self.requests = []
        self.payload = self._dtype.itemsize * sum(each.count for each in program.operations if each.kind is OpKind.SEND)
        super().__init__()

    def record_with(self, spans: CallSpans) -> None:
        """See `Bound`. On the path "peer", the announcement of a message stands for its data."""
        from hpcdist.collectives.run.notes import ScheduleNotes

        super().record_with(spans)
        program = self.graph.program
        notes = ScheduleNotes(program.schedule, program.rank, spans.track.ranks)
        for node in self.graph.nodes:
            operation = node.operation
            if not operation or operation.kind is OpKind.BARRIER or node.is_acknowledgement:
                continue
            work = Kind.SUM if operation.kind is OpKind.REDUCE else Kind.COPY
            kind = Kind[node.kind.name] if node.is_message else work
            node.note = notes.note(kind, operation.step, operation.row, node.peer)
            witness = node
            while witness.lane == NOWHERE:
                witness = witness.on_start[0]
            witness.witnessed += (node,)

    def connect(self) -> None:
        """Exchange IPC handles, and map the peers' memory. Raise TransferError if a range has another size."""
        imports = [(np.empty(TOKEN, np.uint8), span) for span in self.graph.imports]
        requests = [self._transport.comm.Irecv([token, MPI.BYTE], span.peer, self._tag) for token, span in imports]
        requests += [self._transport.comm.Isend([token, MPI.BYTE], peer, self._tag) for token, peer in self._tokens]
        MPI.Request.Waitall(requests)
        for token, span in imports:
            self._regions.append(PeerMemory(self._device, span.peer, self._view(span.place, span.length)).at(token))

    def _view(self, place: RegionElement, count: int, loan: Loan | None = None) -> DeviceArray:
        """Return `count` elements at a place: in the arrays of `loan`, if it has that region."""
        region, start = place
        array = self._regions[region]
        if loan and region in (BUFFER, INPUT):
            windows, array = loan
            if region == BUFFER:
                window, start = divmod(start, self._count // len(windows))
                array = windows[window]
        return array.reshape(-1)[start : start + count]

    def _tag_of(self, node: Node) -> int:
        return self._transport.answering(self._tag) if node.is_acknowledgement else self._tag

    def _call(self, node: Node, arrays: Sequence[DeviceArray]) -> Call:
        """Return the GPU work of a node, given the arrays at its places."""
        op = ""
        divisor: float = 1
        factors: tuple[float, ...] = ()
        if node.kind is NodeKind.LAUNCH and node.operation:
            divisor = node.operation.divisor
            factors = node.operation.factors
            if node.operation.kind is OpKind.REDUCE:
                op = self._op
            elif node.operation.kind is OpKind.COPY:  # to several targets: the sum of one array of integers is its bits
                op = "sum"
                arrays = [array.view(self._integers) for array in arrays]
        targets = tuple(arrays[: node.target_count])
        return Call(
            ExecutorAction.DO,
            op=op,
            sources=(*arrays[node.target_count :],),
            targets=targets,
            divisor=divisor,
            factors=factors,
            most_blocks=node.most_blocks,
        )

    def _forget(self) -> None:
        self._regions = []

    def describe(self) -> str:
        """Return the algorithm, the step, and the rank or device that this rank is waiting for."""
        program = self.graph.program
        where = f"rank {program.rank} of {program.schedule.size} in {program.name} ({self._op}, {self._dtype}"
        where += f", {self._count * self._dtype.itemsize} bytes, run {self._run})"
        if not self.running:
            return f"{where} is between two runs"
        position = self._position()
        node = next((node for node in self.graph.nodes if node.number == position), None)
        if not (node and node.operation and node.is_message):
            return f"{where}: waits for {'its own' if position else 'earlier'} work on its device"
        if node.operation.kind is not OpKind.BARRIER:
            return f"{where}, {describe_operation(program, node.operation, self._dtype.itemsize)}"
        step = f"step {node.operation.step} of {len(program.schedule.steps)}"
        is_first = node.operation is next(each for each in program.operations if each.kind is OpKind.BARRIER)
        awaited = f"rank {node.peer} (or a rank that it waits for) to have {READY if is_first else WRITTEN}"
        return f"{where}, {step}: waits for {awaited}"
