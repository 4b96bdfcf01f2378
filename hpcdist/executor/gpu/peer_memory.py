"""Executor in which the ranks of a node access each other's device memory directly, through CUDA IPC.

In the first run, each rank sends the IPC handles of its arrays to the other ranks of its node. GPU kernels then read
and write peer memory in place. Data for other nodes is sent in messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial

import numpy as np

from hpcdist.device.accelerator import Accelerator, DeviceArray, Event, accelerator_of
from hpcdist.executor.bind import allocate_scratch
from hpcdist.executor.calls import Call
from hpcdist.executor.gpu_streams import prepare
from hpcdist.executor.python import BoundCalls, PythonRunner
from hpcdist.executor.stream_order import DeviceRequest, device_work
from hpcdist.schedule.order import ExecutorAction, in_order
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
        self.program, self.op, self.tag = program, op, tag
        self.dtype = accelerator.dtype_of(out)
        prepare(accelerator, op, self.dtype, many=True)
        self._transport = transport
        source = buffer if program.reads_input else None
        scratch = allocate_scratch(program, self.dtype, accelerator) if scratch is None else scratch
        peers = _PeerArrays(transport, program, accelerator, tag, [out] if source is None else [out, source])
        copied = None if buffer is out or program.reads_input else (out, buffer)
        self._calls = list(_Work(accelerator, op, Memory(out, source, scratch), peers, copied).calls(program))
        self._runner = PythonRunner(self._calls)
        self.requests = peers.requests
        self.payload = self.dtype.itemsize * sum(op.count for op in program.operations if op.kind is OpKind.SEND)
        super().__init__()

    def describe(self) -> str:
        """Return the algorithm, the step, and the rank or device that this rank is waiting for."""
        schedule = self.program.schedule
        where = f"rank {self._transport.rank} of {schedule.size} in {schedule.name} ({self.op}, {self.dtype}"
        where += f", run {self._run})"
        call = next(iter(self._calls[self._runner.position :]), None) if self.running else None
        if call is None:
            return f"{where} is between two runs"
        step = f", step {call.operation.step} of {len(schedule.steps)}" if call.operation else ""
        if call.operation and call.operation.kind in (OpKind.SEND, OpKind.RECV):
            return f"{where}{step}: waits for a message to or from rank {call.operation.peer}"
        awaited = call.request.waits_for() if call.request else "its device"  # type: ignore[attr-defined]
        return f"{where}{step}: waits for {awaited}"


class _Work:
    """Builds the calls that enqueue a rank's operations on a single device stream."""

    def __init__(
        self,
        accelerator: Accelerator,
        op: str,
        memory: Memory,
        peers: _PeerArrays,
        copied: tuple[DeviceArray, DeviceArray] | None,
    ) -> None:
        """Create this rank's GPU stream. `copied` is the (target, source) pair of an initial copy, or None."""
        self._accelerator, self._op = accelerator, op
        self._memory, self._peers, self._copied = memory, peers, copied
        self.stream = accelerator.stream()
        self._bound: dict[int, Callable[[], None]] = {}  # by a group's first operation

    def calls(self, program: Program) -> Iterator[Call]:
        """Yield the executor calls that enqueue the operations of `program` on the GPU, in order.

        The stream first follows the caller's, which may still be using the arrays. The host waits for enqueued work
        only before a barrier or a message that depends on it, and at the end.
        """
        operations = program.operations
        groups = _fused(operations)
        last = DeviceRequest(self._first, progress_mpi)
        yield Call(ExecutorAction.START, None, last)
        pending = {-1: last}  # the work that the host has not waited for, by its operation
        requests: dict[int, Request] = {}
        for act, number in in_order(operations):
            operation = operations[number]
            if act is ExecutorAction.START:
                needs = pending if operation.kind is OpKind.BARRIER else pending.keys() & {-1, *operation.after}
                if needs:
                    latest = max(needs)
                    yield Call(ExecutorAction.WAIT, operation, pending[latest])
                    pending = {position: work for position, work in pending.items() if position > latest}
                requests[number] = self._request(operation)
            if act is not ExecutorAction.DO:
                yield Call(act, operation, requests[number])
                continue
            if number in groups:
                last = DeviceRequest(partial(self._enqueue, number, groups[number]), progress_mpi)
                yield Call(ExecutorAction.START, operation, last)
            pending[number] = last
        if pending:
            yield Call(ExecutorAction.WAIT, None, last)

    def _request(self, operation: Operation) -> Request:
        if operation.kind is OpKind.BARRIER:
            return self._peers.barrier()
        return self._peers.message(operation, self._memory.view(operation.start, operation.count))

    def _first(self) -> Event:
        """Return a GPU event after which the collective may use its arrays.

        The event follows the work on the caller's stream and, if one is needed, a copy of the input into the output.
        """
        event = self._accelerator.current().record()
        self.stream.follow(event)
        if self._copied is None:
            return event
        self.stream.copy(*self._copied)
        return self.stream.record()

    def _enqueue(self, number: int, group: Sequence[Operation]) -> Event:
        """Enqueue the operations in `group` as one GPU kernel or copy, and return the event of its end."""
        if number not in self._bound:  # the peers' arrays are known only once the first run has started
            first = group[0]
            targets = tuple(self._view(Location(operand.owner, operand.start), operand.count) for operand in group)
            sources = tuple(self._view(place, first.count) for place in first.operands) or targets
            op = self._op if first.kind is OpKind.REDUCE else ""
            call = Call(ExecutorAction.DO, op=op, sources=sources, targets=targets, divisor=first.divisor)
            self._bound[number] = device_work(self.stream, call)
        self._bound[number]()
        return self.stream.record()

    def _view(self, place: Location, count: int) -> DeviceArray:
        memory = self._memory if place.rank == HERE else self._peers.memory(place.rank)
        return memory.view(place.start, count)


def _fused(operations: Sequence[Operation]) -> dict[int, list[Operation]]:
    """Group each reduction with the copies of its result to peers that follow, so that one kernel writes all targets.

    The key of a group is the index of its first operation.
    """
    groups: dict[int, list[Operation]] = {}
    group: list[Operation] = []
    for number, operation in enumerate(operations):
        copies_it = (
            group
            and (group[0].kind, operation.kind) == (OpKind.REDUCE, OpKind.COPY)
            and operation.owner != HERE
            and operation.operands == (Location(HERE, group[0].start),)
            and operation.count == group[0].count
        )
        if copies_it:
            group.append(operation)
        else:
            group = groups[number] = [operation]
    return groups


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
        self._transport, self._ranks, self._tag = transport, program.reachable, tag
        self._tokens = TokenBarrier(transport, program.reachable, tag, token, READY)
        self._known = {rank: [PeerMemory(accelerator, rank, array) for array in arrays] for rank in self._tokens.tokens}
        self.requests: list[Request] = [self._tokens]
        self._given = False

    def barrier(self) -> Barrier:
        """Return the request for the collective's next barrier. The first one ever also exchanges the IPC handles."""
        self.requests.append(
            barrier := MessageBarrier(self._transport, self._ranks, self._tag, WRITTEN if self._given else READY)
        )
        is_first, self._given = not self._given, True
        return _FirstThen(self._tokens, barrier) if is_first else barrier

    def message(self, operation: Operation, memory: DeviceArray) -> Request:
        """Return the request of a send or receive."""
        bind = self._transport.send if operation.kind is OpKind.SEND else self._transport.receive
        self.requests.append(request := bind(memory, operation.peer, self._tag))
        return request

    def memory(self, rank: int) -> Memory:
        """Return the GPU arrays of `rank`, mapped from its IPC handles."""
        tokens = self._tokens.tokens[rank].reshape(-1, TOKEN)
        return Memory(*(known.at(token) for known, token in zip(self._known[rank], tokens, strict=True)))


class _FirstThen:
    """A barrier that is `first` in its first run, and `then` in the others."""

    def __init__(self, first: Barrier, then: Barrier) -> None:
        self._current, self._next, self._then = first, first, then

    def start(self) -> None:
        self._current, self._next = self._next, self._then
        self._current.start()

    def test(self) -> bool:
        return self._current.test()

    def wait(self) -> None:
        self._current.wait()

    def waits_for(self) -> str:
        return self._current.waits_for()

    def free(self) -> None:
        """Do nothing: the two barriers are freed by their owner."""
