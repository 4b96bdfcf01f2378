"""Bind a rank's program to buffers and to the requests of any transport, to run it many times.

This serves what the engine in `host` cannot: messages that a codec transforms, and transports other than MPI. Binding
turns the program into a flat list of calls (start a message, wait for a message, reduce a range), which run in order.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import DTypeLike, NDArray

from hpcdist.collectives.run.operations import Call
from hpcdist.collectives.run.python import BoundCalls, PythonRunner
from hpcdist.collectives.run.stream_order import InputReady, on_stream, prepare, start_and_wait
from hpcdist.device.accelerator import Accelerator, DeviceArray, idle
from hpcdist.schedule.order import ExecutorAction, in_order
from hpcdist.schedule.program import AddressSpace, Operation, OpKind, Program
from hpcdist.transport import PersistentRequest, Transport
from hpcdist.transport.coded import CodedTransport
from hpcdist.transport.coded_device import DeviceCodedTransport


def allocate_scratch(
    program: Program, dtype: DTypeLike, accelerator: Accelerator | None = None
) -> NDArray | DeviceArray:
    """Allocate the scratch buffer that holds a rank's incoming and outgoing messages during a collective."""
    return scratch_array(program.inbox + program.outbox, dtype, accelerator, program.staged)


def scratch_array(count: int, dtype: DTypeLike, accelerator: Accelerator | None, pinned: bool) -> NDArray | DeviceArray:
    """Allocate an array in host memory or, if there is an `accelerator`, in its device memory or pinned memory.

    A device array is returned with no work pending on it, because receives do not wait for the caller's stream.
    """
    if accelerator is None:
        return np.empty(count, dtype)
    return accelerator.pinned(count, dtype) if pinned else idle(accelerator, count, dtype)


class BoundProgram(BoundCalls):
    """One rank's sends, receives and reductions for a collective, bound to buffers and ready to run repeatedly.

    Attributes:
        transport: Transport that carries the messages.
    """

    executor = PythonRunner.name

    def __init__(
        self,
        program: Program,
        transport: Transport,
        buffer: NDArray | DeviceArray,
        *,
        source: NDArray | DeviceArray | None = None,
        op: str = "sum",
        tag: int = 0,
        copy_from: NDArray | DeviceArray | None = None,
        inbox: NDArray | DeviceArray | None = None,
        accelerator: Accelerator | None = None,
    ) -> None:
        """Bind `program` to the buffers and create its message requests.

        Args:
            program: This rank's operations, from `schedule.lower`. Pass `staged=True` to `lower` if the transport
                cannot access the buffer, and `average=True` if `op` is "avg".
            transport: Transport that carries the messages.
            buffer: C-contiguous array that holds the schedule's chunks and receives the result.
            source: Separate input array, if the program reads one.
            op: Reduction operator.
            tag: Tag of all messages. No other plan in flight between these ranks may use it.
            copy_from: Array to copy into `buffer` at the start of each run, for an out-of-place result.
            inbox: Scratch buffer from `allocate_scratch`, to share it between bindings that never run concurrently.
            accelerator: Device that holds the arrays, or None for host memory. It needs a `DeviceCodedTransport`.

        Raises:
            ValueError: If `op` does not match `program.average`, or if the program accesses other ranks' memory.
        """
        if (op == "avg") != program.average:
            raise ValueError(f"op={op!r} requires a program lowered with average={op == 'avg'}, got {program.average}.")
        if program.reachable:
            raise ValueError(f"{program.name} accesses other ranks' memory, but a transport carries only messages.")
        self.program = program
        self.op = op
        self.tag = tag
        self.dtype = buffer.dtype
        self.transport = transport
        self.inbox = allocate_scratch(program, buffer.dtype, accelerator) if inbox is None else inbox
        self._memory = AddressSpace(buffer, source, self.inbox)
        input_copy = None if copy_from is None else (buffer.reshape(-1), copy_from.reshape(-1))
        calls = [self._call(operation) for operation in program.operations]
        self.requests: list[PersistentRequest] = [call.request for call in calls if call.request]
        if isinstance(transport, CodedTransport):
            self.payload = transport.payload
        else:
            sent = sum(operation.count for operation in program.operations if operation.kind is OpKind.SEND)
            self.payload = sent * self.dtype.itemsize
        self._calls = self._ordered(calls)
        if accelerator is not None:
            self._calls = self._on_device(accelerator, self._calls, input_copy)
        elif input_copy:
            target, original = input_copy
            self._calls.insert(0, Call(ExecutorAction.DO, targets=(target,), sources=(original,)))
        self._runner = PythonRunner(self._calls)
        super().__init__()

    def _on_device(
        self, accelerator: Accelerator, calls: Sequence[Call], input_copy: tuple[DeviceArray, DeviceArray] | None
    ) -> list[Call]:
        """Return `calls` on the codec's stream, after the caller's stream and the (target, source) `input_copy`."""
        if not isinstance(self.transport, DeviceCodedTransport):
            raise ValueError("device arrays without a codec run as a graph; create the plan with hpcdist.plan.")
        if any(call.op for call in calls):
            prepare(accelerator, self.op, self.dtype)
        input_ready = InputReady(accelerator, input_copy)
        return start_and_wait(input_ready) + on_stream(self.transport.stream, calls)

    def _call(self, operation: Operation) -> Call:
        """Bind one operation of the program to its arrays or request, and return it as an executable `Call`.

        For a message, the call only starts it; the wait is added later.
        """
        kind = operation.kind
        view = self._memory.view(operation.start, operation.count)
        if kind in (OpKind.SEND, OpKind.RECV):
            transport: Transport = self.transport
            if isinstance(transport, CodedTransport):  # the codec needs the elements' offset in the buffer
                into_buffer = operation.start < self.program.chunk_map.count
                transport = transport.at(self.program.chunk_map.start(operation.row), into_buffer)
            create_request = transport.send if kind is OpKind.SEND else transport.receive
            return Call(ExecutorAction.START, operation, create_request(view, operation.peer, self.tag))
        if isinstance(self.transport, CodedTransport):
            self.transport.changes(operation.start, operation.stop)
        if kind is OpKind.DIVIDE:
            return Call(ExecutorAction.DO, operation, sources=(view,), targets=(view,), divisor=operation.divisor)
        sources = tuple(self._memory.view(place.start, operation.count) for place in operation.operands)
        op = self.op if kind is OpKind.REDUCE else ""
        return Call(ExecutorAction.DO, operation, op=op, sources=sources, targets=(view,), divisor=operation.divisor)

    def _ordered(self, calls: Sequence[Call]) -> list[Call]:
        """Return `calls` in execution order, with the wait for each message inserted as late as possible."""
        ordered = []
        for action, number in in_order(self.program.operations):
            if action is ExecutorAction.WAIT:
                ordered.append(replace(calls[number], act=action))
            else:
                ordered.append(calls[number])
        return ordered

    def insert(self, step: int, function: Callable[[], object]) -> None:
        """Inject a fault by calling `function` when the collective reaches schedule step `step`.

        If this rank has no operation in that step, `function` is called before its next operation or at the end. The
        program is interpreted in Python from then on.
        """
        index = len(self._calls)
        for number, call in enumerate(self._calls):
            if call.operation is not None and call.operation.step >= step:
                index = number
                break
        self._calls = [*self._calls[:index], Call(ExecutorAction.DO, function=function), *self._calls[index:]]
        self._runner = PythonRunner(self._calls)

    _run_whole = BoundCalls._complete

    def _forget(self) -> None:
        super()._forget()
        self.inbox = np.empty(0, self.dtype)
        self._memory = AddressSpace(self.inbox)

    def describe(self) -> str:
        """Return the algorithm, step, peer and message size that this rank is waiting for."""
        schedule = self.program.schedule
        where = f"rank {self.transport.rank} of {schedule.size} in {schedule.name} ({self.op}, {self.dtype}"
        where += f", {self.program.chunk_map.count * self.dtype.itemsize} bytes, run {self._run})"
        if not self.running:
            return f"{where} is between two runs"
        call = next(iter(self._calls[self._runner.position :]), None)  # None after the last call
        if call and call.operation:
            return f"{where}, {describe_operation(self.program, call.operation, self.dtype.itemsize)}"
        if call and isinstance(call.request, InputReady):
            return f"{where}: waits for earlier work on its device"
        if call and call.request:
            return f"{where}: waits for its last work on its device"
        return f"{where} is between two runs"


def describe_operation(program: Program, operation: Operation, itemsize: int) -> str:
    """Return the step, the size and the peer of an operation, for hang reports."""
    step = f"step {operation.step} of {len(program.schedule.steps)}"
    fills_outbox = operation.kind is OpKind.COPY and operation.start >= program.outbox_start
    direction = "to" if operation.kind is OpKind.SEND or fills_outbox else "from"
    return f"{step}: {operation.kind.value} {operation.count * itemsize} bytes {direction} rank {operation.peer}"
