"""Executor for computation graphs: binds one rank's operations to memory once, then runs them many times."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from itertools import islice

import numpy as np
from numpy.typing import NDArray

from hpcdist.collectives.run.operations import Call
from hpcdist.collectives.run.python import BoundCalls, PythonRunner, RecordingRunner
from hpcdist.collectives.run.stream_order import StagedReceive, StagedSend, on_stream
from hpcdist.device import Accelerator
from hpcdist.device.buffers import address_of
from hpcdist.device.transfers import on_host
from hpcdist.errors import GraphError
from hpcdist.graph.events import event_of
from hpcdist.graph.lower import GraphProgram
from hpcdist.schedule.order import ExecutorAction, in_order
from hpcdist.schedule.program import AddressSpace, Operation, OpKind
from hpcdist.timeline.chrome import Event
from hpcdist.transport import PersistentRequest
from hpcdist.transport.keyed import CountedRequest, KeyedReceive, KeyedTransport, MessageKey
from hpcdist.util.backoff import wait_until


class BoundGraph(BoundCalls):
    """One rank's operations of a computation graph, bound to memory and ready to run repeatedly.

    Every message carries a header that identifies it, so that stale or mismatched messages are detected.

    Attributes:
        arrays: The graph's inputs and outputs (see `Graph.keep`) on this rank, by (buffer name, device).
        computing: Whether a compute node's function is running. This thread does not poll messages during that time.
    """

    executor = "python"

    def __init__(
        self,
        program: GraphProgram,
        transport: KeyedTransport,
        *,
        arrays: Mapping[tuple[str, int], NDArray] | None = None,
        tag: int = 0,
        epoch: int = 0,
        turn: Callable[[], bool] | None = None,
        accelerator: Accelerator | None = None,
    ) -> None:
        """Bind `program` to memory and create its message requests.

        Args:
            program: Result of `graph.lower` for the transport's rank.
            transport: Transport that carries the messages.
            arrays: Caller-owned C-contiguous arrays by (buffer name, device), used without copying. One array may
                serve as both an input and its result. All other buffers are allocated and zero-filled.
            tag: Tag of all messages.
            epoch: Membership epoch, incremented when the set of ranks changes. Messages from earlier epochs are
                dropped.
            turn: Predicate that is polled before each user function until it returns true. If None, user functions
                run as soon as their inputs are ready.
            accelerator: Device that holds all buffers, or None for host memory. The graph then runs on its own stream,
                and its messages are staged through host memory.

        Raises:
            GraphError: If an array is given for a buffer that is neither an input nor an output, or has the wrong
                shape, dtype or memory layout.
        """
        self.program, self.epoch = program, epoch
        self._transport, self._tag = transport, tag
        self._accelerator, self._stream = accelerator, accelerator.stream() if accelerator else None
        self._memory = AddressSpace(*_slots(program, arrays or {}, accelerator))
        self.arrays = {key: self._memory.array(argument) for key, argument in program.arrays.items()}
        self.requests: list[PersistentRequest] = []
        messages = [op for op in program.operations if op.kind in (OpKind.SEND, OpKind.RECV)]
        keys = [(epoch, 0, *op.key, transport.rank if op.kind is OpKind.SEND else op.peer) for op in messages]
        self._keys = np.array(keys, np.int64).reshape(len(messages), len(MessageKey._fields))
        free = iter(self._keys)
        self._as_caller = copy_context().run
        self._wrong_count = ""
        self.computing = False
        calls = [self._call(op, free) for op in program.operations]
        ordered = ((act, calls[number]) for act, number in in_order(program.operations))
        self._calls = [
            _wait_call(call) if act is ExecutorAction.WAIT and call.request else call for act, call in ordered
        ]
        if turn:
            waits = Call(ExecutorAction.WAIT, request=_Condition(turn), function=partial(wait_until, turn))
            self._calls = [entry for call in self._calls for entry in ([waits, call] if _computes(call) else [call])]
        if self._stream:
            self._calls = on_stream(self._stream, self._calls)
        self._runner = PythonRunner(self._calls)
        super().__init__()

    def _call(self, op: Operation, keys: Iterator[NDArray]) -> Call:
        """Bind one operation of the graph to its arrays or request, and return it as an executable `Call`.

        For a message, the call only starts it; the wait is added later.
        """
        if op.task:
            function = partial(op.task.function, *map(self._memory.array, (*op.task.reads, *op.task.fills)))
            return Call(ExecutorAction.DO, op, function=partial(self._compute, function))
        mine = self._memory.view(op.start, op.count)
        if op.kind is OpKind.WAIT_COUNT:
            return Call(ExecutorAction.DO, op, function=partial(self._check, op, mine))
        if op.kind.waits:
            request = self._message(op, mine, next(keys))
            self.requests.append(request)
            return Call(ExecutorAction.START, op, request)
        sources = tuple(self._memory.view(place.start, op.count) for place in op.operands)
        if op.kind is OpKind.COPY and address_of(sources[0]) == address_of(mine):
            return Call(ExecutorAction.DO, op, function=_nothing)  # the source and the target are the same array
        return Call(
            ExecutorAction.DO, op, op="sum" if op.kind is OpKind.REDUCE else "", sources=sources, targets=(mine,)
        )

    def _compute(self, function: Callable[[], object]) -> None:
        """Call a compute node's function with the NumPy error settings that applied when the graph was bound."""
        self.computing = True
        try:
            self._as_caller(function)
        finally:
            self.computing = False

    def _message(self, op: Operation, memory: NDArray, key: NDArray) -> PersistentRequest:
        transport, tag = self._transport, self._tag  # requests must not keep `self` alive

        def bound(part: NDArray) -> PersistentRequest:
            if op.kind is OpKind.SEND:
                return transport.send_keyed(key, part, op.peer, tag)
            return KeyedReceive(transport, key, part, op.peer, tag)

        if self._accelerator and (stream := self._stream):
            staging, in_host = self._accelerator.pinned(memory.size, memory.dtype), bound
            staged = StagedSend if op.kind is OpKind.SEND else StagedReceive

            def bound(part: NDArray) -> PersistentRequest:
                return staged(in_host(staging[: part.size]), stream, part, staging[: part.size])

        if not op.counter:
            return bound(memory)
        return CountedRequest(bound, memory, self._memory.view(op.counter.start, 1), op.counter.each)

    def _check(self, op: Operation, counts: NDArray) -> None:
        """Check that the entry counts of a variable-length transfer are within its capacity, and record any error.

        The error is raised only after the graph has finished, so that no peer is left waiting.
        """
        counts = on_host(counts)
        wrong = np.flatnonzero((counts < 0) | (counts > op.most)).tolist()
        if wrong:
            where = f"{self.program.nodes[op.node]}, rank {self.program.rank}"
            actual = f"row {wrong[0]} has {counts[wrong[0]]} entries"
            self._wrong_count = f"{where}: {actual}; the count must be between 0 and {op.most}."

    def _raise_if_bad_count(self) -> None:
        if self._wrong_count:
            raise GraphError(self._wrong_count)

    # --- running ---

    def _on_own_stream(self) -> AbstractContextManager[None]:
        return self._stream.made_current() if self._stream else nullcontext()

    def _begin(self) -> None:
        if self._accelerator and self._stream:
            self._stream.follow(self._accelerator.current().record())
        if self.requests:
            self._keys[:, 1] = self._run

    def _attempt(self) -> bool:
        with self._on_own_stream():
            done = self._runner.attempt()
        if done:
            self._raise_if_bad_count()
        return done

    def _complete(self) -> None:
        with self._on_own_stream():
            self._runner.run()
        self._raise_if_bad_count()

    def _forget(self) -> None:
        super()._forget()
        self._memory, self.arrays = AddressSpace(), {}

    # --- tracing and diagnostics ---

    def record(self) -> list[Event]:
        """Run the program to completion and return this rank's timeline events."""
        plain, self._runner = self._runner, (recorder := RecordingRunner(self._calls))
        self()
        self._runner = plain
        return [event_of(self.program, *span, epoch=self.epoch, run=self._run) for span in recorder.spans()]

    def describe(self) -> str:
        """Return the operation that this rank is waiting for or running, and the last three it completed."""
        program = self.program
        where = f"rank {program.rank} of {self._transport.size} in {program.name} (epoch {self.epoch}, run {self._run})"
        position = self._runner.position
        calls = self._calls[position:] if self.running else []
        call = next((call for call in calls if call.operation), None)
        if call is None or call.operation is None:
            return f"{where} is between two runs"
        doing = "waits for" if calls[0].act is ExecutorAction.WAIT else "is at"
        done = (call.operation for call in reversed(self._calls[:position]) if call.act is not ExecutorAction.START)
        last = [event_of(program, op).name for op in islice(filter(None, done), 3)]
        return f"{where} {doing} {event_of(program, call.operation).name}; before that: {', '.join(last) or 'nothing'}"


def _nothing() -> None:
    """Do nothing; used where a call or request has no work."""


def _computes(call: Call) -> bool:
    return call.operation is not None and call.operation.task is not None


class _Condition:
    """Wraps a predicate as a request, so that the executor can wait for it to become true as it waits for a message."""

    def __init__(self, test: Callable[[], bool]) -> None:
        self.test, self.wait = test, partial(wait_until, test)
        self.start = self.free = _nothing


def _wait_call(start: Call) -> Call:
    """Return the call that waits for the message started by the call `start`."""
    assert start.request
    return replace(start, act=ExecutorAction.WAIT, function=partial(wait_until, start.request.test))


def _slots(
    program: GraphProgram, given: Mapping[tuple[str, int], NDArray], accelerator: Accelerator | None
) -> Iterator[NDArray]:
    """Yield the array behind each memory region of `program`: the caller's from `given`, or a new zero-filled one."""
    provided = {}
    for key, array in given.items():
        where = f"{key[0]} on device {key[1]}"
        if key not in program.arrays:
            raise GraphError(
                f"{program.name}: {where} is neither an input nor kept as an output with Graph.keep, "
                "so `arrays` must not contain it."
            )
        place = program.arrays[key]
        dtype = program.slot_at(place.start).dtype
        if array.shape != place.shape or array.dtype != dtype or not array.flags.c_contiguous:
            actual = f"{array.dtype}{list(array.shape)}"
            raise GraphError(f"{where} must be a C-contiguous {dtype}{list(place.shape)} array, got {actual}.")
        if array.size:
            provided[place.start] = array
    start = 0
    for slot in program.slots:
        if start not in provided and accelerator:
            provided[start] = accelerator.empty(slot.count, slot.dtype)
            provided[start].fill(0)
        yield provided[start] if start in provided else np.zeros(slot.count, slot.dtype)
        start += slot.count
