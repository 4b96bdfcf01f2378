"""Unbound programs: one rank's instructions for a schedule on host arrays, without addresses or an element count.

Blocking calls and plans run them, in C or in Python, and the interleaving checker reads the same objects. A program
serves every count up to the limit that it was lowered for. It is a sequence of *stages*.

Instructions address memory in *units*. Every chunk has the same number of units, and a unit holds at most `capacity`
elements. A run fills each chunk's units from the front, so the last ones may be short or empty. Data movement on an
empty range is skipped, at both ends of a message. If the units cannot hold a whole chunk, the stage repeats in
*rounds*, each of which handles the next elements of every chunk. A program's length thus does not grow with the array.
A stage that passes data through shared memory has one unit per chunk.

Data is read from the caller's input until an instruction has overwritten it. The same program thus runs in place and
out of place, and never modifies a separate input.

The ranks of a node are *neighbors*, numbered from 0. Each has `BANKS` *banks* of shared memory. A bank has a flag that
counts phases, a stamp that identifies the call, and *cells* that hold one unit each. The first round of a stage uses
the two entry banks in turn and contains a barrier. Later rounds use the ring banks in turn, if the stage has cells.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.program import HERE

# kernels/engine/engine.h has the same values.
ENTRY_BANKS, RING_BANKS = 2, 4
BANKS = ENTRY_BANKS + RING_BANKS
FLAG_AND_STAMP = 16  # bytes at the start of a bank
BANK_HEADER = 128  # bytes before a bank's cells, unless these fit next to the flag
CACHE_LINE = 64  # bytes; larger cells are whole lines
LAST_PHASE = 0xFFFFFF
CHECK_HEADER = 16  # bytes before the payload of a check message
# For the check messages of one step: three incoming ones, and up to six outgoing ones with their own payloads.
INBOXES = 3
MAILBOXES = 9


class Region(IntEnum):
    """A memory area whose address is an argument of a run."""

    SOURCE = 0  # the caller's input
    TARGET = 1  # the caller's output
    WORK = 2  # scratch space with the layout of the whole array, for partial results that are not part of the output
    INBOX = 3  # scratch space for one round, mainly for received data, in which every unit takes its full capacity
    CHECK = 4  # the payload of the outgoing check message, with the layout of the whole array
    MAILBOX = 5  # the payload of another check message; a place's unit is the number of the mailbox
    BANK = 6  # the cells of the current bank


class Action(IntEnum):
    """The operation of an instruction. The actions from MEET on check that all ranks make the same call."""

    COMBINE = 0  # reduce the operands in order, or copy a single one, into every target
    ZERO = 1
    SEND = 2
    RECEIVE = 3
    WAIT = 4  # for a message
    SIGNAL = 5  # advance the own flag to a phase
    AWAIT = 6  # a neighbor's flag
    AWAIT_BANK = 7  # until a neighbor has finished the round that last used the current bank
    OFFER = 8  # write the operand's address into a cell
    FETCH = 9  # read the chunk whose address is in a neighbor's cell, from that neighbor's process
    MEET = 10  # in an entry bank, await a neighbor's flag and compare the stamps
    SEND_CHECK = 11  # the stamp, followed by the payload of its operand
    RECEIVE_CHECK = 12  # into the mailbox of its target
    COMPARE = 13  # the stamp in the mailbox of its operand
    LEAVE = 14  # skip the rest of the stage if any stamp has differed
    VERDICT = 15  # end the run if any stamp has differed


class Place(NamedTuple):
    """The start of a range of units in a region of `neighbor`. An operand is multiplied by `factor`."""

    region: Region
    unit: int
    neighbor: int = HERE
    factor: float = 1.0


NOWHERE = Place(Region.CHECK, 0)


class Instruction(NamedTuple):
    """One action of an unbound program.

    Attributes:
        action: What to do.
        step: The schedule step that the instruction belongs to.
        units: Length of the range in units.
        extent: The range of the whole array that the instruction concerns. It determines the number of elements.
        operands: The ranges that are read or sent.
        targets: The ranges that are written.
        peer: The other rank of a message, or the neighbor whose flag is awaited.
        number: The phase of a flag, or the index of a message among those of its stage.
        divisor: The number by which COMBINE divides its result.
        note: That of its event in a timeline, or 0 if it is not recorded.
    """

    action: Action
    step: int = 0
    units: int = 0
    extent: Place = NOWHERE
    operands: tuple[Place, ...] = ()
    targets: tuple[Place, ...] = ()
    peer: int = -1
    number: int = 0
    divisor: float = 1.0
    note: int = 0


class Stage(NamedTuple):
    """Instructions in execution order, and the units in which they address memory.

    Attributes:
        instructions: The instructions.
        chunks: The number of chunks in the whole array.
        merged: The number of the schedule's chunks in each of them.
        per_chunk: Units per chunk.
        capacity: Maximum number of elements in a unit.
        cells: Cells in the fullest bank of the node. If not 0, the stage runs in rounds.
        uses_banks: Whether it has a barrier, in which all neighbors take part.
        repeats: Whether it runs in rounds without cells. No message may then span two chunks.
    """

    instructions: tuple[Instruction, ...]
    chunks: int = 1
    merged: int = 1
    per_chunk: int = 1
    capacity: int = 1
    cells: int = 0
    uses_banks: bool = False
    repeats: bool = False

    def offset(self, unit: int, starts: Sequence[int], round_number: int = 0) -> int:
        """Return the element offset of `unit`, given the offset of each chunk followed by the array's length."""
        chunk, index = divmod(unit, self.per_chunk)
        return self._part_start(chunk, index + round_number * self.per_chunk, starts)

    def elements(self, unit: int, units: int, starts: Sequence[int], round_number: int = 0) -> int:
        """Return the number of elements in a range of units, which lies in one chunk if the stage runs in rounds."""
        first = self.offset(unit, starts, round_number)
        if not (self.cells or self.repeats):
            return self.offset(unit + units, starts) - first
        chunk, index = divmod(unit, self.per_chunk)
        return self._part_start(chunk, index + units + round_number * self.per_chunk, starts) - first

    def rounds(self, largest: int) -> int:
        """Return the number of rounds if the largest chunk has `largest` elements."""
        return max(1, -(-largest // (self.per_chunk * self.capacity))) if self.cells or self.repeats else 1

    def _part_start(self, chunk: int, index: int, starts: Sequence[int]) -> int:
        return min(starts[chunk] + index * self.capacity, starts[chunk + 1]) if index else starts[chunk]


class UnboundProgram(NamedTuple):
    """One rank's stages for `schedule`, with the elements of scratch space that the WORK and INBOX regions need."""

    schedule: Schedule
    stages: tuple[Stage, ...]
    work: int = 0
    inbox: int = 0


class Neighborhood(NamedTuple):
    """The ranks that share memory with one rank.

    Attributes:
        ranks: The rank of each neighbor, in ascending order.
        me: This rank's number as a neighbor.
        levels: For each level from the finest, the group of each neighbor. The whole node is not listed.
        bank_nbytes: The size of a bank.
    """

    ranks: tuple[int, ...]
    me: int
    levels: tuple[tuple[int, ...], ...]
    bank_nbytes: int


@dataclass
class DataLocation:
    """The location of a rank's current data, while its program is built.

    Attributes:
        written: Whether each chunk has been overwritten. Other chunks are read from the input.
        region: The region of the overwritten chunks.
    """

    written: NDArray[np.bool_]
    region: Region


def runs_of(mask: NDArray[np.bool_], first: int = 0) -> list[list[int]]:
    """Return [start, stop] for each run of true values in `mask`, whose first entry has the index `first`."""
    return (first + np.flatnonzero(np.diff(mask, prepend=False, append=False))).reshape(-1, 2).tolist()


def copies(
    step: int, mask: NDArray[np.bool_], source: Region, target: Region, first: int = 0, factor: float = 1.0
) -> Iterator[Instruction]:
    """Yield one copy for each run of true values in `mask`, whose first entry stands for unit `first`."""
    for start, stop in runs_of(mask, first):
        place = Place(target, start)
        yield Instruction(Action.COMBINE, step, stop - start, place, (Place(source, start, factor=factor),), (place,))
