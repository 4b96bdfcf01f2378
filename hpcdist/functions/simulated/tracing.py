"""Follow the elements of a function's buffers through its additions and messages, and number the messages' steps.

A step has the messages that can be in flight together if no send is buffered.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Sequence
from typing import ClassVar, NamedTuple

import numpy as np

from hpcdist.functions.places import place_in
from hpcdist.functions.simulated.buffers import Region
from hpcdist.functions.simulated.collectives import Collective
from hpcdist.functions.simulated.messages import Receive, Send
from hpcdist.functions.simulated.requests import Operation
from hpcdist.functions.simulated.traced_memory import (
    ZERO,
    Message,
    Run,
    Slices,
    Value,
    aligned,
    memory_of,
    refuse,
    refuse_collective,
)
from hpcdist.functions.simulated.world import current


class _Start(NamedTuple):
    """A rank's first free step when it began an operation, and the call and the message that it had just completed."""

    clock: int
    before: tuple[str, Message] | None


class Tracer:
    """The state of the traced calls of one job, on buffers of `dtype`.

    A lenient tracer follows elements through casts and other elementwise functions, which is enough for a drawing.

    Attributes:
        call: The number of the present call.
        messages: Those of the present call that carry data.
        objection: The first thing that a lenient tracer has let pass, or "".
    """

    running: ClassVar[Tracer]

    def __init__(self, dtype: np.dtype, is_lenient: bool) -> None:
        self.dtype = dtype
        self.objection = ""
        self.call = -1
        self._is_lenient = is_lenient
        self.begin_call()

    def begin_call(self) -> None:
        """Forget the previous call."""
        self.call += 1
        self.messages: list[Message] = []
        self._values: dict[tuple[object, Value], Value] = {}  # by their operands, so that slices can join again
        self._clocks: dict[int, int] = defaultdict(int)
        self._latest: dict[int, tuple[str, Message]] = {}
        self._starts: dict[Operation, _Start] = {}
        self._sent: dict[Send, Message] = {}
        self._packed: list[list[Run]] = []
        self._unsent: dict[int, list[Run]] = defaultdict(list)  # what each rank has pickled since its last operation
        self._completed: tuple[Operation, Message | None] | None = None

    def object(self, what: str) -> None:
        """Refuse the function, because it does `what`, unless the tracer is lenient."""
        if not self._is_lenient:
            refuse(what)
        self.objection = self.objection or f"it {what} at {place_in(sys._getframe())}"

    def add(self, first: Sequence[Run], second: Sequence[Run]) -> list[Run]:
        """Return the sums of two arrays."""
        place = place_in(sys._getframe(1))
        return [self._sum(*pair, place) for pair in aligned(first, second)]

    def _sum(self, one: Run, other: Run, place: str) -> Run:
        if one.value == ZERO or other.value == ZERO:
            return (other if one.value == ZERO else one)._replace(zeroed=True)
        if isinstance(one.value, str) or isinstance(other.value, str):
            return one if isinstance(one.value, str) else other
        if one.position != other.position:
            return one._replace(value=f"holds a sum of different elements, from {place}")
        a, b = sorted((one.value, other.value), key=lambda value: value.number)
        if (a, b) not in self._values:
            order = hash((min(a.order, b.order), max(a.order, b.order)))
            self._values[a, b] = Value(a.rank, order, min(a.call, b.call), place, (a, b))
        return Run(one.length, one.position, self._values[a, b], one.zeroed or other.zeroed)

    # --- messages ---

    def observe(self, operation: Operation, is_completed: bool) -> None:
        """See `World.observe`."""
        rank = operation.rank.number
        if isinstance(operation, Collective) and self._unsent.pop(rank, []):
            refuse_collective(operation.call)
        if not (isinstance(operation, Send | Receive) and operation.has_peer):
            return
        if is_completed:
            self._complete(operation)
        else:
            self._starts[operation] = _Start(self._clocks[rank], self._latest.pop(rank, None))
            if isinstance(operation, Send):
                self._begin_send(operation)

    def _begin_send(self, send: Send) -> None:
        runs = Slices.of(send.data).read() if memory_of(send.data) else self._unsent.pop(send.rank.number, [])
        if data := [run for run in runs if isinstance(run.value, Value)]:
            self._sent[send] = Message(send.rank.number, send.place, data[0].position, sum(run.length for run in runs))

    def _complete(self, operation: Send | Receive) -> None:
        send = operation if isinstance(operation, Send) else operation.send
        message = self._sent.get(send) if send and send.receive and send.receive.rank is not send.rank else None
        self._completed = operation, message
        if not (send and send.receive and message):
            return
        if message.dst < 0:
            message.dst = send.receive.rank.number
            message.step = max(self._first_step(end, message) for end in (send, send.receive))
            self.messages.append(message)
        if send not in send.rank.open and send.receive not in send.receive.rank.open:
            del self._sent[send]
        rank = operation.rank.number
        self._clocks[rank] = max(self._clocks[rank], message.step + 1)
        self._latest[rank] = operation.call, message

    def _first_step(self, operation: Operation, message: Message) -> int:
        """Return the first step for one end of a message. Blocking calls that scatter or gather share one."""
        clock, before = self._starts.pop(operation)
        if before is None or before[0] != operation.call or operation.call.lower() not in ("send", "recv"):
            return clock
        earlier = before[1]
        has_other_peer = (earlier.src, earlier.dst) != (message.src, message.dst)
        is_disjoint = not -message.length < message.start - earlier.start < earlier.length
        return earlier.step if has_other_peer and is_disjoint and abs(earlier.length - message.length) <= 1 else clock

    def deliver(self, data: np.ndarray, target: Region) -> None:
        """Write the `data` of the receive that is being completed."""
        if not data.size:
            return
        if not memory_of(target):
            refuse("receives values into memory that is not from np.empty or np.zeros, or is not of their type,")
        slices = Slices.of(target)
        source = memory_of(data)
        if source and source.dtype != slices.memory.dtype:
            refuse(f"receives {source.dtype} into an array of {slices.memory.dtype}")
        constant = Run(data.nbytes // slices.memory.dtype.itemsize, 0, "holds a constant from another rank")
        slices.write(self._arrived(Slices.of(data).read()) if source else [constant])

    def pack(self, runs: list[Run]) -> int:
        """Keep the elements of an array that is being pickled, and return the ticket for `unpack`."""
        self._unsent[current().number] += runs
        self._packed.append(runs)
        return len(self._packed) - 1

    def unpack(self, ticket: int) -> list[Run]:
        """Return the elements of an array that is being unpickled."""
        return self._arrived(self._packed[ticket])

    def _arrived(self, runs: Sequence[Run]) -> list[Run]:
        rank = current().number
        message = self._completed and self._completed[1]
        arrived = []
        for run in runs:
            value = run.value
            if isinstance(value, Value) and value.rank != rank:
                if not message or (message.src, message.dst) != (value.rank, rank):
                    refuse("unpickles an array that no lowercase call has received")
                if (message, value) not in self._values:
                    self._values[message, value] = Value(
                        rank, value.order, value.call, message.place, (value,), message
                    )
                value = self._values[message, value]
            arrived.append(Run(run.length, run.position, value, run.zeroed))
        return arrived
