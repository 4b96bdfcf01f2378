"""Unbound programs: one rank's instructions for a schedule, independent of buffer addresses and of the element count.

Instructions address memory in *units*. Every chunk has the same number of units, and a unit holds at most `capacity`
elements. A run with a given count fills each chunk's units from the front, so the last ones may be short or empty. An
instruction on an empty range is skipped, at both ends of a message. One program therefore serves every count up to the
limit that it was lowered for.

Data is read from the caller's input until an instruction has overwritten it. The same program thus runs in place and
out of place, and never modifies a separate input.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.lower import lower
from hpcdist.schedule.order import ExecutorAction, in_order
from hpcdist.schedule.program import Operation, OpKind, Program


class Region(IntEnum):
    """A memory area whose address is an argument of a run."""

    SOURCE = 0  # the caller's input
    TARGET = 1  # the caller's output
    WORK = 2  # scratch space with the layout of the whole array, for partial results that are not part of the output
    CHECK = 3  # the payload of the same-call check, with the layout of the whole array
    INBOX = 4  # scratch space for received data, in which every unit takes its full capacity


class Action(IntEnum):
    """What an instruction does. The actions from STAMP on belong to the same-call check; see `with_check`."""

    SEND = 0
    RECEIVE = 1
    WAIT = 2
    COPY = 3
    COMBINE = 4
    DIVIDE = 5
    ZERO = 6
    STAMP = 7  # write the call's identity into the header of the check message
    SEND_CHECK = 8
    RECEIVE_CHECK = 9
    MERGE_BEFORE = 10  # compare headers, then reduce with the received payload as the left operand
    MERGE_AFTER = 11  # the same, with the received payload as the right operand
    ADOPT = 12  # replace the own check message with the received one
    VERDICT = 13  # end the run unless all ranks make the same call


class Place(NamedTuple):
    """The start of a range of units in a region."""

    region: Region
    unit: int


NOWHERE = Place(Region.CHECK, 0)


@dataclass(frozen=True, slots=True)
class Instruction:
    """One action of an unbound program.

    Attributes:
        action: What to do.
        step: The schedule step that the instruction belongs to.
        units: Length of the range in units.
        extent: The range of the whole array that the instruction concerns. It determines the number of elements.
        target: The range that is written, or sent.
        operands: The ranges that are read. COMBINE has two, in rank order.
        peer: The other rank of a message.
        started: For WAIT, the index of the instruction that started the message.
        divisor: For DIVIDE, the number to divide by.
    """

    action: Action
    step: int = 0
    units: int = 0
    extent: Place = NOWHERE
    target: Place = NOWHERE
    operands: tuple[Place, ...] = ()
    peer: int = -1
    started: int = -1
    divisor: float = 1


@dataclass(frozen=True)
class UnboundProgram:
    """One rank's instructions for a schedule, in execution order.

    Attributes:
        schedule: The schedule that the program implements.
        instructions: The instructions.
        per_chunk: Units per chunk.
        capacity: Maximum number of elements in a unit.
        work: Elements of scratch space needed for the WORK region.
        inbox: Elements of scratch space needed for the INBOX region.
    """

    schedule: Schedule
    instructions: tuple[Instruction, ...]
    per_chunk: int
    capacity: int
    work: int = 0
    inbox: int = 0

    def offset(self, unit: int, starts: Sequence[int]) -> int:
        """Return the element offset of `unit`, given the offset of each chunk followed by the array's length."""
        chunk, index = divmod(unit, self.per_chunk)
        return min(starts[chunk] + index * self.capacity, starts[chunk + 1]) if index else starts[chunk]


def lower_unbound(
    schedule: Schedule, rank: int, largest_count: int, segments: Sequence[int], average: bool = False
) -> UnboundProgram:
    """Translate a schedule into the unbound program of `rank`.

    Args:
        schedule: A verified schedule.
        rank: The rank to generate the program for.
        largest_count: The program must serve arrays whose chunks are no larger than those of this many elements.
        segments: Maximum message size in elements for each peer. The smallest must be the same on all ranks.
        average: Whether to divide the sums by the number of ranks.
    """
    largest_chunk = max(1, -(-largest_count // schedule.chunks))
    capacity = min(largest_chunk, *segments)
    per_chunk = -(-largest_chunk // capacity)
    chunk_map = ChunkMap.near_equal(schedule, schedule.chunks * per_chunk, schedule.input_chunks * per_chunk)
    in_units = [segment // capacity for segment in segments]
    program = lower(schedule, rank, chunk_map, in_units, average=average)
    translation = _Translation(program, per_chunk, in_units)
    instructions = translation.run()
    work = chunk_map.count * capacity if translation.home is Region.WORK else 0
    return UnboundProgram(schedule, instructions, per_chunk, capacity, work, program.inbox * capacity)


class _Translation:
    """Orders the operations of a program that was lowered in units, and assigns their ranges to regions.

    Attributes:
        home: The region that receives intermediate results: the output if it has room for all of them, else WORK.
    """

    def __init__(self, program: Program, per_chunk: int, segments: Sequence[int]) -> None:
        self._program, self._per_chunk, self._segments = program, per_chunk, segments
        self._delivered = np.repeat(program.schedule.delivered_to(program.rank), per_chunk)
        self._written = np.zeros_like(self._delivered)
        self._instructions: list[Instruction] = []
        writes = (op for op in program.operations if op.kind is not OpKind.SEND)
        self.home = Region.TARGET if all(self._delivered[op.start : op.stop].all() for op in writes) else Region.WORK

    def run(self) -> tuple[Instruction, ...]:
        """Return the instructions in execution order, ending with the copies that complete the output."""
        started: dict[int, int] = {}
        for act, number in in_order(self._program.operations):
            operation = self._program.operations[number]
            if act is ExecutorAction.WAIT:
                self._instructions.append(Instruction(Action.WAIT, operation.step, started=started[number]))
            else:
                instruction = self._translated(operation)
                started[number] = len(self._instructions)
                self._instructions.append(instruction)
        last = len(self._program.schedule.steps)
        self._instructions += _copies(last, self._delivered & ~self._written, Region.SOURCE, Region.TARGET)
        if self.home is Region.WORK:
            self._instructions += _copies(last, self._delivered & self._written, Region.WORK, Region.TARGET)
        return tuple(self._instructions)

    def _translated(self, op: Operation) -> Instruction:
        if op.kind is OpKind.SEND:
            place = self._read(op, op.start)
            return Instruction(Action.SEND, op.step, op.count, place, place, peer=op.peer)
        if op.kind is OpKind.RECV:
            extent = Place(Region.TARGET, op.row * self._per_chunk + op.segment * self._segments[op.peer])
            return Instruction(Action.RECEIVE, op.step, op.count, extent, self._write(op), peer=op.peer)
        starts = [op.start] if op.kind is OpKind.DIVIDE else [place.start for place in op.operands]
        operands = tuple(self._read(op, start) for start in starts)
        action = {OpKind.COPY: Action.COPY, OpKind.REDUCE: Action.COMBINE, OpKind.DIVIDE: Action.DIVIDE}[op.kind]
        target = self._write(op)
        return Instruction(action, op.step, op.count, target, target, operands, divisor=op.divisor)

    def _write(self, op: Operation) -> Place:
        if op.start >= self._program.inbox_start:
            return Place(Region.INBOX, op.start - self._program.inbox_start)
        self._written[op.start : op.stop] = True
        return Place(self.home, op.start)

    def _read(self, op: Operation, start: int) -> Place:
        """Return where the current data of a range is. A partly overwritten range is first completed from the input."""
        if start >= self._program.inbox_start:
            return Place(Region.INBOX, start - self._program.inbox_start)
        if start >= len(self._written):
            return Place(Region.SOURCE, start - len(self._written))
        written = self._written[start : start + op.count]
        if not written.any():
            return Place(Region.SOURCE, start)
        if not written.all():
            self._instructions += _copies(op.step, ~written, Region.SOURCE, self.home, start)
            written[:] = True
        return Place(self.home, start)


def _copies(
    step: int, mask: NDArray[np.bool_], source: Region, target: Region, first: int = 0
) -> Iterator[Instruction]:
    """Yield one COPY for each run of true values in `mask`, whose first entry stands for unit `first`."""
    edges = first + np.flatnonzero(np.diff(mask, prepend=False, append=False))
    for start, stop in edges.reshape(-1, 2).tolist():
        place = Place(target, start)
        yield Instruction(Action.COPY, step, stop - start, place, place, (Place(source, start),))


def with_check(check: Schedule, rank: int, payload: Schedule | None = None, average: bool = False) -> UnboundProgram:
    """Build the program with which ranks that exchange messages check that they all make the same call.

    The check is an all-reduce of a header that identifies the call. Its message pattern never depends on the call, so
    it completes even if the ranks disagree. A small collective can ride with it: the whole array is all-reduced behind
    the header, with zeros in the chunks that a rank does not supply, and each rank then copies out its result.

    Args:
        check: An all-reduce with one chunk, in which a rank receives at most one message per step.
        rank: The rank to generate the program for.
        payload: Any schedule of the collective that rides with the check; only its contract and chunks are used.
        average: Whether to divide the sum by the number of ranks.
    """
    units = payload.chunks if payload else 0
    prescale = 1 << (check.size - 1).bit_length() if average else 1
    instructions = [Instruction(Action.STAMP)]

    def divide(divisor: float) -> None:
        if divisor != 1:
            instructions.append(Instruction(Action.DIVIDE, units=units, operands=(NOWHERE,), divisor=divisor))

    if payload:
        if not payload.supplied_by(rank).all():
            instructions.append(Instruction(Action.ZERO, units=units))
        instructions += _copies(0, payload.supplied_by(rank), Region.SOURCE, Region.CHECK)
        divide(prescale)
    for step, rows in check.rows_of(rank):
        first = len(instructions)
        received = [row for row in rows if row.dst == rank]
        instructions += [Instruction(Action.RECEIVE_CHECK, step, units, peer=row.src) for row in received]
        instructions += [Instruction(Action.SEND_CHECK, step, units, peer=row.dst) for row in rows if row.src == rank]
        instructions += [Instruction(Action.WAIT, step, started=index) for index in range(first, len(instructions))]
        for row in received:
            merge = Action.MERGE_BEFORE if row.src < rank else Action.MERGE_AFTER
            instructions.append(Instruction(merge if row.reduce else Action.ADOPT, step, units))
    instructions.append(Instruction(Action.VERDICT))
    if payload:
        divide(check.size / prescale if average else 1)
        instructions += _copies(len(check.steps), payload.delivered_to(rank), Region.CHECK, Region.TARGET)
    return UnboundProgram(check, tuple(instructions), 1, 0)
