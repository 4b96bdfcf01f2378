"""Runs a rank's part of a graph: bound to its memory once, then run any number of times."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from itertools import islice

import numpy as np
from numpy.typing import NDArray

from hpcdist.device.buffers import address_of
from hpcdist.errors import GraphError
from hpcdist.executor.calls import Call
from hpcdist.executor.lifecycle import Bound
from hpcdist.executor.python import PythonRunner, RecordingRunner
from hpcdist.graph.lower import GraphProgram
from hpcdist.schedule.order import Act, in_order
from hpcdist.schedule.program import Kind, Memory, Operation
from hpcdist.simulate.timeline import Event, event_of
from hpcdist.transport import Request
from hpcdist.transport.keyed import CountedRequest, Key, KeyedReceive, KeyedTransport
from hpcdist.util.backoff import wait_until


class BoundGraph(Bound):
    """A rank's program of a graph, as a list of calls. Every message carries its key.

    Attributes:
        arrays: By name and device, what the caller fills before a run, or finds filled after it.
        computing: Whether a function of the caller's is running, in which nobody looks at messages.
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
    ) -> None:
        """Bind.

        Args:
            program: Made by `graph.lower` for the transport's rank.
            transport: How messages move.
            arrays: By name and device, C-contiguous arrays of the caller's that are used where they are; one may be
                both an input and what becomes of it. The others are allocated, and zero.
            tag: Of all messages.
            epoch: Counts how often it was settled anew who takes part; messages of earlier ones are dropped.
            turn: Whether the next function may be called now; messages travel meanwhile. By default always.

        Raises:
            GraphError: an array is of no buffer that lasts, or does not fit it.
        """
        self.program, self.epoch = program, epoch
        self._transport, self._tag = transport, tag
        self._memory = Memory(*_slots(program, arrays or {}))
        self.arrays = {key: self._memory.array(argument) for key, argument in program.arrays.items()}
        self.requests: list[Request] = []
        messages = [op for op in program.operations if op.kind in (Kind.SEND, Kind.RECV)]
        keys = [(epoch, 0, *op.key, transport.rank if op.kind is Kind.SEND else op.peer) for op in messages]
        self._keys = np.array(keys, np.int64).reshape(len(messages), len(Key._fields))
        free = iter(self._keys)
        self._as_caller = copy_context().run
        self._wrong_count = ""
        self.computing = False
        calls = [self._call(op, free) for op in program.operations]
        ordered = ((act, calls[number]) for act, number in in_order(program.operations))
        self._calls = [_end_of(call) if act is Act.WAIT and call.request else call for act, call in ordered]
        if turn:
            waits = Call(Act.WAIT, request=_Turn(turn), function=partial(wait_until, turn))
            self._calls = [each for call in self._calls for each in ([waits, call] if _computes(call) else [call])]
        self._runner = PythonRunner(self._calls)
        super().__init__()

    def _call(self, op: Operation, keys: Iterator[NDArray]) -> Call:
        """An operation as a call; of a message, its start."""
        if op.task:
            function = partial(op.task.function, *map(self._memory.array, (*op.task.reads, *op.task.fills)))
            return Call(Act.DO, op, function=partial(self._compute, function))
        mine = self._memory.view(op.start, op.count)
        if op.kind is Kind.WAIT_COUNT:
            return Call(Act.DO, op, function=partial(self._check, op, mine))
        if op.kind.waits:
            request = self._message(op, mine, next(keys))
            self.requests.append(request)
            return Call(Act.START, op, request)
        sources = tuple(self._memory.view(place.start, op.count) for place in op.operands)
        if op.kind is Kind.COPY and address_of(sources[0]) == address_of(mine):
            return Call(Act.DO, op, function=_nothing)  # the caller has given one array for both
        return Call(Act.DO, op, op="sum" if op.kind is Kind.REDUCE else "", sources=sources, targets=(mine,))

    def _compute(self, function: Callable[[], object]) -> None:
        """Call a function of the caller's, for whom NumPy warns as it would without us."""
        self.computing = True
        try:
            self._as_caller(function)
        finally:
            self.computing = False

    def _message(self, op: Operation, memory: NDArray, key: NDArray) -> Request:
        transport, tag = self._transport, self._tag  # and not `self`, which requests outlive

        def bound(part: NDArray) -> Request:
            if op.kind is Kind.SEND:
                return transport.send_keyed(key, part, op.peer, tag)
            return KeyedReceive(transport, key, part, op.peer, tag)

        if not op.counter:
            return bound(memory)
        return CountedRequest(bound, memory, self._memory.view(op.counter.start, 1), op.counter.each)

    def _check(self, op: Operation, counts: NDArray) -> None:
        """Note a count that cannot be, which is raised at the end of the run, when nobody waits for this rank."""
        wrong = np.flatnonzero((counts < 0) | (counts > op.most)).tolist()
        if wrong:
            where = f"{self.program.nodes[op.node]}, rank {self.program.rank}"
            found = f"row {wrong[0]} has {counts[wrong[0]]} entries"
            self._wrong_count = f"{where}: {found}; there is room for 0 to {op.most}."

    def _see_counts(self) -> None:
        if self._wrong_count:
            raise GraphError(self._wrong_count)

    # --- a run ---

    def _begin(self) -> None:
        if self.requests:
            self._keys[:, 1] = self._run

    def _attempt(self) -> bool:
        done = self._runner.attempt()
        if done:
            self._see_counts()
        return done

    def _complete(self) -> None:
        self._runner.run()
        self._see_counts()

    def _forget(self) -> None:
        self._calls, self._runner, self._memory, self.arrays = [], PythonRunner(()), Memory(), {}

    def _position(self) -> Hashable:
        return self._runner.position

    # --- what is known of it ---

    def record(self) -> list[Event]:
        """Run and block until the result is there; what this rank did when."""
        plain, self._runner = self._runner, (recorder := RecordingRunner(self._calls))
        self()
        self._runner = plain
        return [event_of(self.program, *span, epoch=self.epoch, run=self._run) for span in recorder.spans()]

    def describe(self) -> str:
        """What the rank waits for, and what it did last."""
        program = self.program
        where = f"rank {program.rank} of {self._transport.size} in {program.name} (epoch {self.epoch}, run {self._run})"
        position = self._runner.position
        calls = self._calls[position:] if self.running else []
        call = next((call for call in calls if call.operation), None)
        if call is None or call.operation is None:
            return f"{where} is between two runs"
        doing = "waits for" if calls[0].act is Act.WAIT else "is at"
        done = (call.operation for call in reversed(self._calls[:position]) if call.act is not Act.START)
        last = [event_of(program, op).name for op in islice(filter(None, done), 3)]
        return f"{where} {doing} {event_of(program, call.operation).name}; before that: {', '.join(last) or 'nothing'}"


def _nothing() -> None:
    """What there is to do where all is in its place."""


def _computes(call: Call) -> bool:
    return call.operation is not None and call.operation.task is not None


class _Turn:
    """That of the next function, as something to wait for."""

    native = None

    def __init__(self, test: Callable[[], bool]) -> None:
        self.test, self.wait = test, partial(wait_until, test)
        self.start = self.free = _nothing


def _end_of(start: Call) -> Call:
    """The wait for a message, by the call that starts it."""
    assert start.request
    return replace(start, act=Act.WAIT, function=partial(wait_until, start.request.test))


def _slots(program: GraphProgram, given: Mapping[tuple[str, int], NDArray]) -> Iterator[NDArray]:
    """The memory: the caller's arrays, and our own where there are none."""
    theirs = {}
    for key, array in given.items():
        where = f"{key[0]} on device {key[1]}"
        if key not in program.arrays:
            raise GraphError(
                f"{program.name}: {where} is neither an input nor kept, so that no array can be given for it."
            )
        place = program.arrays[key]
        dtype = program.slot_at(place.start).dtype
        if array.shape != place.shape or array.dtype != dtype or not array.flags.c_contiguous:
            found = f"{array.dtype}{list(array.shape)}"
            raise GraphError(f"{where} is {dtype}{list(place.shape)} without gaps, and {found} was given.")
        if array.size:
            theirs[place.start] = array
    start = 0
    for slot in program.slots:
        yield theirs[start] if start in theirs else np.zeros(slot.count, slot.dtype)
        start += slot.count
