"""Executor in which the ranks of a node access each other's device memory directly, through CUDA IPC.

In the first run, each rank sends the IPC handles of its arrays to the other ranks of its node. GPU kernels then read
and write peer memory in place. Data for other nodes is sent in messages. All of it runs in dataflow order, so a piece
crosses the network while the next is reduced within the node.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import cast

import numpy as np

from hpcdist.collectives.executor.bind import allocate_scratch
from hpcdist.collectives.executor.calls import Call
from hpcdist.collectives.executor.gpu_streams import DeviceRunner, prepare
from hpcdist.collectives.executor.python import BoundCalls
from hpcdist.collectives.executor.stream_order import InputReady, device_work
from hpcdist.device.accelerator import Accelerator, DeviceArray, accelerator_of
from hpcdist.device.shared_streams import shared_streams
from hpcdist.schedule.order import ExecutorAction
from hpcdist.schedule.program import HERE, Location, Memory, Operation, OpKind, Program
from hpcdist.transport import Request
from hpcdist.transport.barrier import Barrier, MessageBarrier
from hpcdist.transport.cuda_ipc import TOKEN, PeerMemory, TokenBarrier, packed
from hpcdist.transport.mpi import MpiTransport, progress_mpi

# For watchdog reports: the state of a rank that has reached the first barrier, or a later one.
READY, WRITTEN = "its input ready", "its part written"


class PeerMemoryProgram(BoundCalls):
    """A collective whose kernels access the GPU memory of the node's ranks directly."""

    executor = "gpu_peer_memory"

    def __init__(
        self,
        program: Program,
        transport: MpiTransport,
        buffer: DeviceArray,
        out: DeviceArray,
        op: str,
        tag: int,
        scratch: DeviceArray = None,
    ) -> None:
        """Bind this rank's operations, `program`, to its GPU arrays. Not a collective call.

        Args:
            program: Result of `lower` with the node's ranks reachable. It may read `buffer` as a separate input.
            transport: Transport of the participating ranks.
            buffer: Input array. It is not modified unless it is also `out`.
            out: Output array.
            op: Reduction operator.
            tag: Message tag of the plan, used for its barriers too.
            scratch: Result of `allocate_scratch`, to share it between programs that never run concurrently.

        Raises:
            ValueError: If `out` is not in device memory.
        """
        accelerator = accelerator_of(out)
        if accelerator is None:
            raise ValueError("the peer-memory executor requires device memory, but out is in host memory.")
        self.program = program
        self.op = op
        self.tag = tag
        self.dtype = accelerator.dtype_of(out)
        if any(operation.kind in (OpKind.REDUCE, OpKind.DIVIDE) for operation in program.operations):
            prepare(accelerator, op, self.dtype, many=True)
        self._transport = transport
        source = buffer if program.reads_input else None
        if scratch is None:
            scratch = allocate_scratch(program, self.dtype, accelerator)
        # Peers access these arrays even if none of this rank's calls refers to them.
        self._shared_arrays = [out] if source is None else [out, source]
        peers = _PeerArrays(transport, program, accelerator, tag, self._shared_arrays)
        input_copy = None if buffer is out or program.reads_input else (out, buffer)
        binder = _Binder(accelerator, op, Memory(out, source, scratch), peers)
        groups = _fusion_groups(program.operations)
        fused = replace(program, operations=tuple(_fused_operations(program.operations, groups)))
        self._calls = [Call(ExecutorAction.START, request=InputReady(accelerator, input_copy))]
        for operation, group in zip(fused.operations, groups, strict=True):
            members = [program.operations[number] for number in group]
            self._calls.append(binder.call(operation, members))
        self._runner = DeviceRunner(accelerator, fused, self._calls, progress_mpi)
        self.requests = peers.requests
        sent = sum(operation.count for operation in program.operations if operation.kind is OpKind.SEND)
        self.payload = sent * self.dtype.itemsize
        super().__init__()

    def _forget(self) -> None:
        super()._forget()
        self._shared_arrays = []

    def describe(self) -> str:
        """Return the algorithm, the step, and the rank or device that this rank is waiting for."""
        schedule = self.program.schedule
        where = f"rank {self._transport.rank} of {schedule.size} in {schedule.name} ({self.op}, {self.dtype}"
        where += f", run {self._run})"
        if not self.running:
            return f"{where} is between two runs"
        call = next(iter(self._calls[self._runner.position :]), None)
        if call is None or call.operation is None:
            return f"{where}: waits for its own device"
        operation = call.operation
        if operation.kind is OpKind.BARRIER:
            awaited = cast(Barrier, call.request).waits_for()
        elif operation.kind.waits:
            awaited = f"a message to or from rank {operation.peer}"
        else:
            awaited = "its own device"
        return f"{where}, step {operation.step} of {len(schedule.steps)}: waits for {awaited}"


class _Binder:
    """Binds a rank's operations to its own arrays, its peers' arrays and its requests."""

    def __init__(self, accelerator: Accelerator, op: str, memory: Memory, peers: _PeerArrays) -> None:
        self._accelerator = accelerator
        self._op = op
        self._memory = memory
        self._peers = peers

    def call(self, operation: Operation, group: Sequence[Operation]) -> Call:
        """Return the call for `operation`, which stands for all operations of the fused `group`."""
        if operation.kind is OpKind.BARRIER:
            return Call(ExecutorAction.START, operation, self._peers.barrier())
        if operation.kind.waits:
            memory = self._memory.view(operation.start, operation.count)
            return Call(ExecutorAction.START, operation, self._peers.message(operation, memory))
        if not operation.accesses_peers:
            return self._array_call(operation, group)
        if operation.kind is OpKind.COPY and len(group) > 1:  # `_peer_work` runs such copies as a sum of integers
            prepare(self._accelerator, "sum", _as_integers(self._memory.view(0, 1)).dtype, many=True)
        # The peers' arrays are not known before the first run, so the work is bound when it is first enqueued.
        bind_once = cache(partial(self._peer_work, operation, group))

        def enqueue() -> None:
            work = bind_once()
            work()

        return Call(ExecutorAction.DO, operation, function=enqueue)

    def _array_call(self, operation: Operation, group: Sequence[Operation]) -> Call:
        count = operation.count
        targets = tuple(self._view(Location(member.owner, member.start), count) for member in group)
        sources = tuple(self._view(operand, count) for operand in operation.operands)
        if not sources:  # a division works in place
            sources = targets
        op = self._op if operation.kind is OpKind.REDUCE else ""
        return Call(ExecutorAction.DO, operation, op=op, sources=sources, targets=targets, divisor=operation.divisor)

    def _peer_work(self, operation: Operation, group: Sequence[Operation]) -> Callable[[], None]:
        """Return the function that enqueues a group as one kernel or copy."""
        stream = shared_streams(self._accelerator).peer
        call = self._array_call(operation, group)
        if call.op or len(group) == 1:
            return device_work(stream, call)
        # The sum of a single array of integers copies its bits to all targets.
        targets = [_as_integers(array) for array in call.targets]
        sources = [_as_integers(array) for array in call.sources]
        return partial(stream.combine, "sum", targets, sources)

    def _view(self, place: Location, count: int) -> DeviceArray:
        memory = self._memory if place.rank == HERE else self._peers.memory(place.rank)
        return memory.view(place.start, count)


def _as_integers(array: DeviceArray) -> DeviceArray:
    return array.view(f"i{min(array.dtype.itemsize, 4)}")


def _fusion_groups(operations: Sequence[Operation]) -> list[list[int]]:
    """Group the indices of the operations that one kernel can do.

    These are a step's copies of one range to several peers, together with a reduction in peer memory that produces the
    range just before.
    """
    groups: list[list[int]] = []
    copies: dict[tuple[int, Location, int], list[int]] = {}  # by step, source and count
    for number, operation in enumerate(operations):
        if operation.kind is not OpKind.COPY or operation.owner == HERE:
            groups.append([number])
            continue
        key = operation.step, operation.operands[0], operation.count
        if key not in copies:
            if not _reduces_source(operations[number - 1], operation):  # otherwise it joins the reduction's group
                groups.append([])
            copies[key] = groups[-1]
        copies[key].append(number)
    return groups


def _reduces_source(reduction: Operation, copy: Operation) -> bool:
    """Return whether `reduction` reads peer memory and writes exactly the range that `copy` reads."""
    is_same_range = copy.operands == (Location(HERE, reduction.start),) and copy.count == reduction.count
    return reduction.kind is OpKind.REDUCE and reduction.accesses_peers and is_same_range


def _fused_operations(operations: Sequence[Operation], groups: Sequence[Sequence[int]]) -> Iterator[Operation]:
    """Yield the first operation of each group, with the indices of the groups that any member depends on."""
    group_of = {number: index for index, group in enumerate(groups) for number in group}
    for index, group in enumerate(groups):
        after: set[int] = set()
        for number in group:
            after.update(group_of[dependency] for dependency in operations[number].after)
        yield replace(operations[group[0]], after=tuple(sorted(after - {index})))


class _PeerArrays:
    """The GPU arrays of the node's other ranks, and the requests of the collective's barriers and messages."""

    def __init__(
        self,
        transport: MpiTransport,
        program: Program,
        accelerator: Accelerator,
        tag: int,
        arrays: Sequence[DeviceArray],
    ) -> None:
        token = np.concatenate([packed(accelerator.share(array)) for array in arrays])
        self._transport = transport
        self._ranks = program.reachable
        self._tag = tag
        self._handle_exchange = TokenBarrier(transport, program.reachable, tag, token, READY)
        self._mappings: dict[int, list[PeerMemory]] = {}  # by rank
        for rank in self._handle_exchange.tokens:
            self._mappings[rank] = [PeerMemory(accelerator, rank, array) for array in arrays]
        self.requests: list[Request] = [self._handle_exchange]
        self._has_barrier = False

    def barrier(self) -> Barrier:
        """Return the request for the collective's next barrier. The first one ever also exchanges the IPC handles."""
        is_first = not self._has_barrier
        self._has_barrier = True
        state = READY if is_first else WRITTEN
        barrier = MessageBarrier(self._transport, self._ranks, self._tag, state)
        self.requests.append(barrier)
        return _EntryBarrier(self._handle_exchange, barrier) if is_first else barrier

    def message(self, operation: Operation, memory: DeviceArray) -> Request:
        """Return the request of a send or receive."""
        create_request = self._transport.send if operation.kind is OpKind.SEND else self._transport.receive
        request = create_request(memory, operation.peer, self._tag)
        self.requests.append(request)
        return request

    def memory(self, rank: int) -> Memory:
        """Return the GPU arrays of `rank`, mapped from its IPC handles."""
        tokens = self._handle_exchange.tokens[rank].reshape(-1, TOKEN)
        arrays = [mapping.at(token) for mapping, token in zip(self._mappings[rank], tokens, strict=True)]
        return Memory(*arrays)


class _EntryBarrier:
    """The first barrier of a collective. It is `handle_exchange` in the first run, and `barrier` in later ones."""

    def __init__(self, handle_exchange: Barrier, barrier: Barrier) -> None:
        self._current = handle_exchange
        self._next = handle_exchange
        self._barrier = barrier

    def start(self) -> None:
        self._current = self._next
        self._next = self._barrier
        self._current.start()

    def test(self) -> bool:
        return self._current.test()

    def wait(self) -> None:
        self._current.wait()

    def waits_for(self) -> str:
        return self._current.waits_for()

    def free(self) -> None:
        """Do nothing: the two barriers are freed by their owner."""
