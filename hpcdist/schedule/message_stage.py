"""Turn the operations that `lower` generates into a stage of an unbound program, in their static order."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.reduce import split_divisor
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.order import ExecutorAction, in_order
from hpcdist.schedule.program import HERE, Location, Operation, OpKind, Program
from hpcdist.schedule.unbound import Action, DataLocation, Instruction, Place, Region, Stage, copies

# Returns the instructions of a barrier, given the number of earlier barriers, the step and a free message index.
Barrier = Callable[[int, int, int], list[Instruction]]


class Units(NamedTuple):
    """The units in which a schedule is lowered.

    Attributes:
        chunk_map: The offsets of the chunks, in units.
        segments: The maximum message size for each peer, in units.
        per_chunk: Units per chunk.
        capacity: Maximum number of elements in a unit.
        repeats: Whether the units hold only a part of a chunk, so that the stage runs in rounds.
    """

    chunk_map: ChunkMap
    segments: list[int]
    per_chunk: int
    capacity: int
    repeats: bool

    @classmethod
    def of(cls, schedule: Schedule, count: int, segments: Sequence[int], most_per_chunk: int) -> Units:
        """Choose the units for up to `count` elements. The smallest of `segments` must be the same on all ranks."""
        largest_chunk = max(1, -(-count // schedule.chunks))
        capacity = min(largest_chunk, min(segments))
        needed = -(-largest_chunk // capacity)
        per_chunk = min(needed, most_per_chunk)
        chunk_map = ChunkMap.near_equal(schedule, schedule.chunks * per_chunk, schedule.input_chunks * per_chunk)
        lengths = [segment // capacity for segment in segments]
        if needed > per_chunk:  # a round's parts of two chunks are not adjacent
            lengths = [math.gcd(min(length, per_chunk), per_chunk) for length in lengths]
        return cls(chunk_map, lengths, per_chunk, capacity, needed > per_chunk)


def message_stage(program: Program, units: Units, contents: DataLocation, barrier: Barrier | None = None) -> Stage:
    """Return the stage for `program`, which was lowered in `units`, and update `contents`.

    A program that accesses its neighbors' arrays needs a `barrier`, and all of its data must be in the output already.
    """
    translation = _Translation(program, units, contents, barrier)
    instructions = translation.run()
    contents.written[:] = translation.written.reshape(-1, units.per_chunk).all(axis=1)
    uses_banks = any(instruction.action is Action.SIGNAL for instruction in instructions)
    return Stage(
        instructions,
        program.schedule.chunks,
        per_chunk=units.per_chunk,
        capacity=units.capacity,
        uses_banks=uses_banks,
        repeats=units.repeats,
    )


def with_work_in_inbox(stage: Stage, first: int, results: NDArray[np.bool_]) -> Stage:
    """Return `stage` with its partial results in the inbox, from the unit `first`, where they need space for one round.

    Each round then ends by copying the chunks `results` to the output.
    """

    def moved(places: tuple[Place, ...]) -> tuple[Place, ...]:
        return tuple(
            place._replace(region=Region.INBOX, unit=first + place.unit) if place.region is Region.WORK else place
            for place in places
        )

    last = stage.instructions[-1].step if stage.instructions else 0
    delivery = copies(last, np.repeat(results, stage.per_chunk), Region.WORK, Region.TARGET)
    instructions = (
        instruction._replace(operands=moved(instruction.operands), targets=moved(instruction.targets))
        for instruction in (*stage.instructions, *delivery)
    )
    return stage._replace(instructions=tuple(instructions))


class _Translation:
    """Assigns the ranges of a program's operations to regions.

    Attributes:
        written: `DataLocation.written`, for each unit.
    """

    def __init__(self, program: Program, units: Units, contents: DataLocation, barrier: Barrier | None) -> None:
        self._program, self._units, self._region, self._barrier = program, units, contents.region, barrier
        self.written = np.repeat(contents.written, units.per_chunk)
        self._instructions: list[Instruction] = []
        self._messages: dict[int, int] = {}  # the index of each started message, by operation
        self._barriers = 0

    def run(self) -> tuple[Instruction, ...]:
        """Return the instructions in execution order."""
        for act, number in in_order(self._program.operations):
            op = self._program.operations[number]
            if op.kind is OpKind.BARRIER:
                if act is ExecutorAction.START and self._barrier:
                    self._instructions += self._barrier(self._barriers, op.step, len(self._messages))
                    self._barriers += 1
            elif act is ExecutorAction.WAIT:
                self._instructions.append(Instruction(Action.WAIT, op.step, number=self._messages[number]))
            elif act is ExecutorAction.START:
                self._instructions.append(self._message(op, self._messages.setdefault(number, len(self._messages))))
            else:
                self._compute(op)
        return tuple(self._instructions)

    def _message(self, op: Operation, number: int) -> Instruction:
        if op.kind is OpKind.SEND:
            place = self._read(op, Location(HERE, op.start))
            return Instruction(Action.SEND, op.step, op.count, place, (place,), peer=op.peer, number=number)
        extent = Place(Region.TARGET, op.row * self._units.per_chunk + op.segment * self._units.segments[op.peer])
        return Instruction(Action.RECEIVE, op.step, op.count, extent, (), (self._write(op),), op.peer, number)

    def _compute(self, op: Operation) -> None:
        factor, divisor = split_divisor(op.divisor)
        if op.kind is OpKind.DIVIDE and factor != 1 and not self._barrier:  # earlier stages scaled what they wrote
            written = self.written[op.start : op.stop]
            self._instructions += copies(op.step, ~written, Region.SOURCE, self._region, op.start, factor)
            written[:] = True
            return
        places = op.operands or (Location(HERE, op.start),)
        factors = op.factors or (factor,) * len(places)
        operands = tuple(self._read(op, place, own) for place, own in zip(places, factors, strict=True))
        target = self._write(op)
        if op.kind is OpKind.COPY and self._continues_direct_sum(operands[0], op.count):
            last = self._instructions.pop()
            self._instructions.append(last._replace(targets=(*last.targets, target)))
            return
        in_arrays = (place for place in (target, *operands) if place.region is not Region.INBOX)
        extent = next(in_arrays, Place(Region.TARGET, op.element))
        self._instructions.append(
            Instruction(Action.COMBINE, op.step, op.count, extent, operands, (target,), divisor=divisor)
        )

    def _continues_direct_sum(self, source: Place, units: int) -> bool:
        """Return whether the last instruction has reduced neighbors' arrays into `source`, and can write a copy too."""
        last = self._instructions[-1] if self._instructions else None
        if last is None or last.action is not Action.COMBINE or (last.targets[0], last.units) != (source, units):
            return False
        return len(last.operands) > 1 and any(place.neighbor != HERE for place in last.operands)

    def _neighbor(self, rank: int) -> int:
        return HERE if rank == HERE else self._program.reachable.index(rank)

    def _write(self, op: Operation) -> Place:
        if op.start >= self._program.inbox_start:
            return Place(Region.INBOX, op.start - self._program.inbox_start)
        self.written[op.start : op.stop] = True
        return Place(self._region, op.start, self._neighbor(op.owner))

    def _read(self, op: Operation, at: Location, factor: float = 1.0) -> Place:
        """Return where the current data of a range is. A partly overwritten range is first completed from the input.

        `factor` scales a contribution, unless an earlier stage has done that as it wrote the range.
        """
        start, neighbor = at.start, self._neighbor(at.rank)
        if start >= self._program.inbox_start:
            return Place(Region.INBOX, start - self._program.inbox_start, factor=factor)
        if start >= len(self.written):
            return Place(Region.SOURCE, start - len(self.written), neighbor, factor)
        written = self.written[start : start + op.count]
        if not written.any():
            return Place(Region.SOURCE, start, factor=factor)
        if not written.all():
            self._instructions += copies(op.step, ~written, Region.SOURCE, self._region, start, factor)
            written[:] = True
        return Place(self._region, start, neighbor, factor if self._barrier else 1.0)
