"""Single-node executor in which ranks access each other's device memory directly, through CUDA IPC.

When its input is ready, each rank sends the IPC handles of its arrays to the other ranks. GPU kernels then read and
write peer memory in place.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

import numpy as np

from hpcdist.device.accelerator import Accelerator, DeviceArray, Event, accelerator_of
from hpcdist.executor.bind import allocate_scratch
from hpcdist.executor.calls import Call
from hpcdist.executor.gpu_streams import prepare
from hpcdist.executor.lifecycle import Bound
from hpcdist.executor.python import PythonRunner
from hpcdist.executor.stream_order import DeviceRequest, start_and_wait
from hpcdist.schedule.order import ExecutorAction
from hpcdist.schedule.program import HERE, Location, Memory, Operation, OpKind, Program
from hpcdist.transport import Request
from hpcdist.transport.barrier import Barrier, MessageBarrier
from hpcdist.transport.cuda_ipc import TOKEN, PeerMemory, TokenBarrier, packed
from hpcdist.transport.mpi import MpiTransport, give_mpi_a_turn

# For watchdog reports: the state of a rank that has reached the first barrier, or a later one.
READY, WRITTEN = "its input ready", "its part written"


class PeerMemoryProgram(Bound):
    """A collective whose kernels access the other ranks' GPU memory directly. No array data is sent in messages."""

    executor = "gpu_peer_memory"

    def __init__(
        self, program: Program, transport: MpiTransport, buffer: DeviceArray, out: DeviceArray, op: str, tag: int
    ) -> None:
        """Bind this rank's operations, `program`, to its GPU arrays. Not a collective call.

        Args:
            program: Result of `lower` with all ranks reachable. It reads a separate input if `out` is not `buffer`.
            transport: Transport of the participating ranks.
            buffer: Input array. It is not modified unless it is also `out`.
            out: Output array.
            op: Reduction operator.
            tag: Message tag of the plan, used for its barriers.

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
        memory = Memory(out, source, allocate_scratch(program, self.dtype, accelerator))
        peers = _PeerArrays(transport, program, accelerator, tag, [out] if source is None else [out, source])
        copied = None if buffer is out or program.reads_input else (out, buffer)
        self._calls = list(_Work(accelerator, op, memory, peers, copied).calls(program))
        self._runner = PythonRunner(self._calls)
        self.requests = peers.requests
        super().__init__()

    def _begin(self) -> None:
        """Do nothing: this executor needs no set-up before each execution of the collective."""

    def _attempt(self) -> bool:
        return self._runner.attempt()

    def _complete(self) -> None:
        self._runner.run()

    def _forget(self) -> None:
        self._calls, self._runner = [], PythonRunner(())

    def _position(self) -> int:
        return self._runner.position

    def describe(self) -> str:
        """Return the algorithm, the step, and the rank or device that this rank is waiting for."""
        schedule = self.program.schedule
        where = f"rank {self._transport.rank} of {schedule.size} in {schedule.name} ({self.op}, {self.dtype}"
        where += f", run {self._run})"
        call = next(iter(self._calls[self._runner.position :]), None) if self.running else None
        if call is None:
            return f"{where} is between two runs"
        step = f", step {call.operation.step} of {len(schedule.steps)}" if call.operation else ""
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
        self._stream = accelerator.stream()

    def calls(self, program: Program) -> Iterator[Call]:
        """Yield the executor calls that enqueue the operations of `program` on the GPU, in order.

        The calls first wait for the caller's stream, which may still be using the arrays. They also wait for the
        enqueued work before each barrier and at the end.
        """
        yield from start_and_wait(DeviceRequest(self._first, give_mpi_a_turn))
        for group in _fused(program.operations):
            operation = group[0]
            if operation.kind is OpKind.BARRIER:
                yield from start_and_wait(DeviceRequest(self._stream.record, give_mpi_a_turn), operation)
                yield from start_and_wait(self._peers.barrier(), operation)
            else:
                yield Call(ExecutorAction.START, operation, DeviceRequest(partial(self._submit, group)))
        yield from start_and_wait(DeviceRequest(self._stream.record, give_mpi_a_turn))

    def _first(self) -> Event:
        """Return a GPU event after which the collective may use its arrays.

        The event follows the work on the caller's stream and, if one is needed, a copy of the input into the output.
        """
        event = self._accelerator.current().record()
        if self._copied is None:
            return event
        self._stream.follow(event)
        self._stream.copy(*self._copied)
        return self._stream.record()

    def _submit(self, group: Sequence[Operation]) -> Event:
        """Enqueue the operations in `group` as one GPU kernel or copy, and return an event that marks its end."""
        first = group[0]
        targets = [self._view(Location(each.owner, each.start), each.count) for each in group]
        sources = [self._view(place, first.count) for place in first.operands]
        if first.kind is OpKind.DIVIDE:
            self._stream.average(targets[0], targets[0], first.divisor)
        elif first.kind is OpKind.REDUCE:
            self._stream.combine(self._op, targets, sources)
        else:
            self._stream.copy(targets[0], sources[0])
        return self._stream.record()

    def _view(self, place: Location, count: int) -> DeviceArray:
        memory = self._memory if place.rank == HERE else self._peers.memory(place.rank)
        return memory.view(place.start, count)


def _fused(operations: Sequence[Operation]) -> list[list[Operation]]:
    """Group each reduction with the copies of its result that follow, so that one kernel writes all targets."""
    groups: list[list[Operation]] = []
    for operation in operations:
        made = groups[-1][0] if groups else None
        copies_it = (
            made is not None
            and (made.kind, operation.kind) == (OpKind.REDUCE, OpKind.COPY)
            and operation.operands == (Location(HERE, made.start),)
            and operation.count == made.count
        )
        if copies_it:
            groups[-1].append(operation)
        else:
            groups.append([operation])
    return groups


class _PeerArrays:
    """The other ranks' GPU arrays, mapped from the IPC handles that are exchanged at the start of each collective."""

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
        """Return the request for the collective's next barrier. The first barrier also exchanges the IPC handles."""
        if not self._given:
            self._given = True
            return self._tokens
        later = MessageBarrier(self._transport, self._ranks, self._tag, WRITTEN)
        self.requests.append(later)
        return later

    def memory(self, rank: int) -> Memory:
        """Return the GPU arrays of `rank`, mapped from the IPC handles that it sent most recently."""
        tokens = self._tokens.tokens[rank].reshape(-1, TOKEN)
        return Memory(*(known.at(token) for known, token in zip(self._known[rank], tokens, strict=True)))
