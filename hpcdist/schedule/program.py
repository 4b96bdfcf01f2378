"""Per-rank programs: operations on element ranges, and the dependencies between them.

An operation may start when the operations in its `after` field are complete. Messages between two ranks are matched by
order: both ends start them in program order.

A rank's memory is one linear address space: the buffer, the separate input (if any), then the staging areas: the inbox,
the outbox and the device inbox. A staged program serves device buffers that MPI cannot read: its messages use the inbox
and outbox in host memory, and the copies to and from the buffer are ordinary operations. Messages from peers that need
no staging use the device inbox instead. Ranks with direct access to each other's memory, such as the ranks of one node,
use reads, writes and barriers instead of messages.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any, NamedTuple

from numpy.typing import NDArray

from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.ir import Schedule

HERE = -1  # in place of a rank: the memory of the rank that runs the program


class OpKind(Enum):
    """The type of an operation in a program."""

    SEND = "send"
    RECV = "receive"
    REDUCE = "reduce"
    COPY = "copy"
    DIVIDE = "divide"  # pre-divides a contribution, or turns a sum into an average
    BARRIER = "barrier"  # among the ranks with direct access to each other's memory
    COMPUTE = "compute"  # calls a user function
    WAIT_COUNT = "wait for counts"  # waits for message counts and checks their bounds

    @property
    def waits(self) -> bool:
        """Whether the operation is a send, receive or barrier, which is started and later waited for."""
        return self in (OpKind.SEND, OpKind.RECV, OpKind.BARRIER)


class Location(NamedTuple):
    """A location in the memory of `rank`, at element offset `start`."""

    rank: int
    start: int


class Argument(NamedTuple):
    """An array passed to a graph's compute function: its element offset in the rank's memory, and its shape."""

    start: int
    shape: tuple[int, ...]

    @property
    def stop(self) -> int:
        """The offset just past the array's last element."""
        return self.start + math.prod(self.shape)


class Task(NamedTuple):
    """A user function that a graph node calls with its input arrays (`reads`) and then its outputs (`fills`).

    `seconds` is the estimated duration of one call.
    """

    name: str
    function: Callable[..., object]
    reads: tuple[Argument, ...]
    fills: tuple[Argument, ...]
    seconds: float


class Counter(NamedTuple):
    """The location of a variable-size message's length, which is read at run time.

    The length in elements is `each` times the integer stored at offset `start` of the rank's memory.
    """

    start: int
    each: int


class Access(NamedTuple):
    """A read or write of elements `start` to `stop - 1` in the memory of `rank`."""

    rank: int
    start: int
    stop: int
    writes: bool


@dataclass(frozen=True, slots=True)
class Operation:
    """One action in a rank's program, such as a send, receive, reduction or copy.

    It acts on elements `start` to `stop - 1` of the rank's own memory, or of the memory of rank `owner`.

    REDUCE combines its operands in rank order, so all ranks that compute a sum get the same bits. It can also multiply
    them by `factors`, and divide the result by `divisor`. DIVIDE divides the range in place. COPY has one operand.
    WAIT_COUNT checks that the range holds integers from 0 to `most`.

    A message is identified by its graph node (if any), its step, the first chunk that it writes (`row`) and its
    segment. `element` is the offset in the buffer to which the operation's data belongs, wherever it is staged.
    """

    kind: OpKind
    step: int
    start: int
    stop: int
    peer: int = -1
    operands: tuple[Location, ...] = ()
    owner: int = HERE
    after: tuple[int, ...] = ()
    node: int = 0
    row: int = 0
    segment: int = 0
    task: Task | None = None
    counter: Counter | None = None
    most: int = 0
    divisor: float = 1
    element: int = 0
    factors: tuple[float, ...] = ()

    @property
    def count(self) -> int:
        """The number of elements that the operation acts on. For a variable-size message, this is the maximum."""
        return self.stop - self.start

    @property
    def key(self) -> tuple[int, int, int, int]:
        """The identifier of a message, equal on both ends: (graph node, step, first target chunk, segment index)."""
        return self.node, self.step, self.row, self.segment

    @property
    def accesses_peers(self) -> bool:
        """Whether the operation reads or writes the memory of another rank."""
        return self.owner != HERE or any(operand.rank != HERE for operand in self.operands)

    def accesses(self) -> Iterator[Access]:
        """Yield every memory range that the operation accesses, reads before writes."""
        for place in self.operands:
            yield Access(place.rank, place.start, place.start + self.count, False)
        if self.counter:
            yield Access(HERE, self.counter.start, self.counter.start + 1, False)
        if self.task:
            yield from (Access(HERE, span.start, span.stop, False) for span in self.task.reads)
            yield from (Access(HERE, span.start, span.stop, True) for span in self.task.fills)
        elif self.count:
            yield Access(self.owner, self.start, self.stop, self.kind is not OpKind.SEND)


@dataclass(frozen=True)
class Program:
    """The operations that one rank executes for a schedule.

    Attributes:
        schedule: The schedule that the program was lowered from.
        rank: The rank that runs the program.
        chunk_map: The element offsets of the chunks.
        inbox: Size in elements of the staging area for received data, which follows the buffer and the input.
        operations: The operations, in dependency order.
        outbox: Size in elements of the staging area for outgoing data, which follows the inbox. 0 unless `staged`.
        staged: Whether the inbox and outbox are in host memory, for the messages of some or all peers.
        average: Whether sums are divided by the number of ranks; see `lower`.
        reachable: The ranks with direct access to each other's memory, including this one. Empty if all transfers are
            messages.
        reads_input: Whether contributions are read from a separate input instead of the buffer.
        device_inbox: Size in elements of the area, after the outbox, for data from peers whose messages are not staged.
            0 unless `staged`.
    """

    schedule: Schedule
    rank: int
    chunk_map: ChunkMap
    inbox: int
    operations: tuple[Operation, ...]
    outbox: int = 0
    staged: bool = False
    average: bool = False
    reachable: tuple[int, ...] = ()
    reads_input: bool = False
    device_inbox: int = 0

    @property
    def name(self) -> str:
        """The name of the algorithm."""
        return self.schedule.name

    @property
    def length(self) -> int:
        """The number of elements in the result buffer plus those in the separate input array, if there is one."""
        return self.chunk_map.length

    @property
    def inbox_start(self) -> int:
        """The element offset, in the rank's memory, of the staging buffer for received data."""
        return self.chunk_map.length

    @property
    def outbox_start(self) -> int:
        """The element offset, in the rank's memory, of the staging buffer for data to be sent."""
        return self.inbox_start + self.inbox


class AddressSpace:
    """A rank's linear address space, made of consecutive arrays that may have different dtypes."""

    def __init__(self, *arrays: NDArray | None) -> None:
        self._parts = [array.reshape(-1) for array in arrays if array is not None]

    def view(self, start: int, count: int) -> NDArray:
        """Return a view of `count` elements at offset `start`. The range must lie within one array."""
        at = start
        for part in self._parts:
            if at < part.size:
                return part[at : at + count]
            at -= part.size
        raise IndexError(f"offset {start} is {at} elements past the end of the rank's memory")

    def array(self, argument: Argument) -> NDArray:
        """Return a view of the rank's memory with the offset and shape given by `argument`."""
        return self.view(argument.start, math.prod(argument.shape)).reshape(argument.shape)

    def number(self, start: int) -> Any:
        """Return the element at offset `start`."""
        return self.view(start, 1)[0]
