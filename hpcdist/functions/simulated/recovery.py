"""Recover the schedule of a function from the values that it sends, for `hpcdist show` and `predict`.

With ones in all buffers, a message shows how many terms it holds. With each element's position there, it shows which
slice it is. A step has the messages that can be in flight together if no send is buffered.
"""

from __future__ import annotations

import pickle
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.errors import ScheduleError
from hpcdist.functions.simulated.cases import LONG_TOTAL, even_length, random_terms
from hpcdist.functions.simulated.collectives import Collective
from hpcdist.functions.simulated.datatypes import BYTE
from hpcdist.functions.simulated.job import UNLOADABLE, Job
from hpcdist.functions.simulated.messages import Receive, Send
from hpcdist.functions.simulated.requests import Operation
from hpcdist.functions.simulated.verification import limits_for, require_feasible
from hpcdist.functions.simulated.world import Fault, NoVerdictError
from hpcdist.schedule.ir import Rows, Schedule, Step
from hpcdist.schedule.verify import StepError, verify
from hpcdist.util.sizes import plural
from hpcdist.util.text_files import printable_lines

FIRST_MARK = 2  # the value of element 0, which must differ from the ones
WITHOUT_DATA = ("Barrier", "Ibarrier", "Dup", "Idup", "Split", "Create", "Sub")  # how the names of such calls begin


class Progression(NamedTuple):
    """The values of a message: `length` numbers from `first`, which rise by `slope`. That is NaN if they do not."""

    length: int
    first: float
    slope: float


@dataclass
class Message:
    """A message with the elements from `start` to `stop`, each a sum of `terms` terms."""

    src: int
    dst: int
    start: int
    stop: int
    terms: int
    place: str
    step: int = 0
    reduce: bool = False


def _progression_of(send: Send) -> Progression:
    data = send.data
    if send.is_pickled:
        value = pickle.loads(data.tobytes())
        parts = [*value.values()] if isinstance(value, dict) else value if isinstance(value, list | tuple) else [value]
        arrays = [part for part in parts if isinstance(part, np.ndarray)]
        floats = [part for part in parts if isinstance(part, float | np.floating)]
        data = np.concatenate([*map(np.ravel, arrays), floats])
    elif data.dtype == BYTE and data.size % 4 == 0:
        data = data.view(np.float32)
    if not data.size:
        return Progression(0, 0, 0)
    slopes = np.diff(data) if data.size > 1 else np.zeros(1)
    return Progression(data.size, float(data[0]), float(slopes[0]) if (slopes == slopes[0]).all() else np.nan)


class _Trace:
    """The messages of one call.

    Attributes:
        events: Each start and completion of a send or a receive, in their order. A completion has True.
        values: Those of each send.
    """

    def __init__(self, job: Job, values: NDArray) -> None:
        self.events: list[tuple[Send | Receive, bool]] = []
        self.values: dict[Send, Progression] = {}
        self._collective: Operation | None = None
        job.world.observe = self._observe
        outcomes = job.call(np.tile(values.astype(np.float32), (len(job.world.ranks), 1)))
        if isinstance(outcomes, Fault):
            raise NoVerdictError("its messages depend on the values")
        if self._collective:
            raise NoVerdictError(
                f"the messages of its {self._collective.call} at {self._collective.place} are MPI's own"
            )

    def _observe(self, operation: Operation, is_completed: bool) -> None:
        if isinstance(operation, Collective) and not operation.call.startswith(WITHOUT_DATA):
            self._collective = self._collective or operation
        elif isinstance(operation, Send | Receive) and operation.has_peer:
            self.events.append((operation, is_completed))
            if isinstance(operation, Send) and not is_completed:
                self.values[operation] = _progression_of(operation)


def _messages(ones: _Trace, positions: _Trace) -> dict[Send, Message]:
    """Return the messages that carry data, by their send in the trace `positions`."""
    if len(ones.values) != len(positions.values):
        raise NoVerdictError("its messages depend on the values")
    messages = {}
    for counted, (send, marked) in zip(ones.values.values(), positions.values.items(), strict=True):
        if counted == marked or not send.receive or send.receive.rank is send.rank:
            continue
        if send.has_gaps or send.receive.has_gaps:
            raise NoVerdictError(f"the message of {send.rank} at {send.place} has a datatype with gaps")
        terms = counted.first
        start = marked.first / terms - FIRST_MARK if terms else np.nan
        is_rising = marked.length == 1 or (counted.slope == 0 and marked.slope == terms)
        if not (is_rising and terms >= 1 and terms % 1 == 0 and start >= 0 and start % 1 == 0):
            raise NoVerdictError(f"the message of {send.rank} at {send.place} is not one slice of the buffer")
        part = int(start), int(start) + marked.length
        messages[send] = Message(send.rank.number, send.receive.rank.number, *part, int(terms), send.place)
    return messages


def _number_steps(trace: _Trace, messages: dict[Send, Message]) -> list[tuple[Message, bool]]:
    """Give each message the first step in which both of its ranks are ready for it.

    Return the start of each send, and with True the completion of each receive, in their order.
    """
    clocks: dict[int, int] = defaultdict(int)
    latest: dict[int, tuple[Operation, Message]] = {}  # each rank's last operation, if that has been completed
    ready: dict[Operation, int] = {}
    order = []
    for operation, is_completed in trace.events:
        send = operation if isinstance(operation, Send) else operation.send
        if send is None or send.receive is None or not (message := messages.get(send)):
            continue
        rank = operation.rank.number
        if is_completed:
            message.step = max(ready[send], ready[send.receive])
            clocks[rank] = max(clocks[rank], message.step + 1)
            latest[rank] = operation, message
        else:
            before = latest.pop(rank, None)
            ready[operation] = before[1].step if before and _fans_out(*before, operation, message) else clocks[rank]
        if is_completed == isinstance(operation, Receive):
            order.append((message, is_completed))
    return order


def _fans_out(earlier: Operation, first: Message, later: Operation, second: Message) -> bool:
    """Return whether two blocking calls scatter or gather like slices. A schedule does that in one step."""
    is_same_call = earlier.call == later.call and later.call.lower() in ("send", "recv")
    has_other_peer = (first.src, first.dst) != (second.src, second.dst)
    is_disjoint = first.stop <= second.start or second.stop <= first.start
    is_as_long = abs((first.stop - first.start) - (second.stop - second.start)) <= 1
    return is_same_call and has_other_peer and is_disjoint and is_as_long


def _find_reductions(order: Sequence[tuple[Message, bool]], size: int, cuts: NDArray[np.int64]) -> None:
    """Follow which ranks each chunk of each rank holds, and so find out which messages are added."""
    held = np.array([[1 << rank] for rank in range(size)], object).repeat(len(cuts) - 1, 1)  # as bit masks
    sent: dict[int, NDArray] = {}
    replaced: dict[int, tuple[Message, NDArray]] = {}  # each rank's last receive, and what it held before
    for message, is_received in order:
        chunks = slice(*np.searchsorted(cuts, (message.start, message.stop)))
        if is_received:
            own = held[message.dst, chunks]
            masks = sent.pop(id(message))
            replaced[message.dst] = message, own.copy()
            message.reduce = not (own & masks).any()
            own[:] = own | masks if message.reduce else masks
            continue
        masks = sent[id(message)] = held[message.src, chunks].copy()
        if masks[0].bit_count() == message.terms:
            continue
        # A rank may receive, send its own part and only then add. That is an exchange in one step.
        earlier, masks = replaced.get(message.src, (message, masks))
        if (earlier.start, earlier.stop, masks[0].bit_count()) != (message.start, message.stop, message.terms):
            raise NoVerdictError(
                f"rank {message.src} sends a copy of earlier data at {message.place}, but a step sends from the buffer"
            )
        sent[id(message)] = masks
        message.step = earlier.step


def _schedule(name: str, size: int, messages: Sequence[Message], edges: NDArray[np.int64], cuts: NDArray) -> Schedule:
    """Return the schedule in which the elements `cuts` are the first of the chunks `edges`."""
    steps = []
    for _, group in groupby(sorted(messages, key=lambda each: (each.step, each.src, each.dst)), lambda each: each.step):
        src, dst, start, stop, adds = np.array([(m.src, m.dst, m.start, m.stop, m.reduce) for m in group]).T
        first, end = edges[np.searchsorted(cuts, (start, stop))]
        steps.append(Step.of(Rows.of(src, dst, first, count=end - first, reduce=adds)))
    return Schedule(name, size, int(edges[-1]), steps)


def recover(name: str, nodes: Sequence[int], nbytes: int) -> tuple[Schedule, int]:
    """Return the schedule of the function on a buffer of about `nbytes` or less, and the elements of that buffer.

    Raises:
        ScheduleError: If the function is wrong.
        ValueError: If it cannot be loaded. It is a `NoVerdictError` if its messages form no schedule.
    """
    size = len(nodes)
    require_feasible(name, [size])
    length = even_length(size, max(64, min(nbytes // 4, LONG_TOTAL // size // max(1, size // 16))))
    job = Job(name, nodes, limits_for(size))
    fault = job.fault_for(random_terms(size, length), explains=True)
    if fault and fault.kind == UNLOADABLE:
        raise ValueError(fault.lines[0])
    if fault and fault.kind != "rounding":
        first, *others = fault.lines
        heading = f"{name} is wrong on {plural(size, 'rank')}, with {length} elements: {first}"
        raise ScheduleError(printable_lines(heading, *(f"    {line}" for line in others)))
    ones = _Trace(job, np.ones(length))
    positions = _Trace(job, FIRST_MARK + np.arange(length))
    by_send = _messages(ones, positions)
    messages = [*by_send.values()]
    cuts = np.unique([0, length, *(end for message in messages for end in (message.start, message.stop))])
    if cuts[-1] > length:
        raise NoVerdictError("its messages are not slices of the buffer")
    _find_reductions(_number_steps(positions, by_send), size, cuts)
    schedule = _schedule(name, size, messages, np.arange(len(cuts)), cuts)
    try:
        verify(schedule)
    except StepError:
        raise NoVerdictError("it sends a copy of earlier data, but a step sends from the buffer") from None
    if np.ptp(np.diff(cuts)) > 1:  # a schedule's chunks are near-equal
        schedule = _schedule(name, size, messages, cuts // np.gcd.reduce(cuts), cuts)
    return schedule, length
