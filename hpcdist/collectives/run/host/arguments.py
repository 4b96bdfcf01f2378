"""The arguments and results of an engine. The C extension reads the fields of these named tuples by name."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from hpcdist.schedule.layout import near_equal
from hpcdist.schedule.unbound import Action, Instruction, Region, Stage, UnboundProgram

if TYPE_CHECKING:
    from hpcdist.kernels._engine import Program

# The results of a run. kernels/engine/engine.h has the same values.
DONE = 0
PENDING = -1  # it waits for another rank
DIFFERENT = -2  # the ranks make different calls; no output was written
REFUSED = -3  # it has not started
WRONG_LENGTH = -4  # of a received message
UNREADABLE = -5  # the kernel refused to read the array of another rank
MPI_FAILED = -6  # with the engine's `mpi_error`
CUDA_FAILED = -8  # only of a device graph

MISMATCH = -1  # the key of a call that matches no other, not even one with this key
ALIGNMENT = 128  # bytes


class Elements(NamedTuple):
    """The size of an array's elements, and how they are reduced.

    Attributes:
        itemsize: Bytes per element. Chunk boundaries never split an element.
        dtype: Type of the numbers that are reduced. An element can consist of several.
        op: The reduction operator. "avg" is a sum in a program that also divides.
    """

    itemsize: int
    dtype: np.dtype
    op: str

    @classmethod
    def moved(cls, itemsize: int) -> Elements:
        """Describe elements that are only moved. While they ride with a check, a bitwise OR merges their bytes."""
        return cls(itemsize, np.dtype(np.uint8), "bor")


class TypedProgram(NamedTuple):
    """A program together with the data that it processes.

    Attributes:
        code: The stages.
        elements: The data.
        name: Description of the collective, for hang reports.
        identity: A non-negative hash of the call's arguments, which the ranks compare.
        title: The collective and its algorithm, for timelines. Default: `name`.
        note: That of a recorded run.
    """

    code: UnboundProgram
    elements: Elements
    name: str
    identity: int = 0
    title: str = ""
    note: int = 0

    @property
    def inbox_offset(self) -> int:
        """Bytes from the start of the scratch buffer, which holds the WORK region, to the INBOX region."""
        return -(-self.code.work * self.elements.itemsize // ALIGNMENT) * ALIGNMENT

    @property
    def scratch_nbytes(self) -> int:
        """The size of the scratch buffer."""
        return self.inbox_offset + self.code.inbox * self.elements.itemsize

    def compiled(self) -> Program:
        """Return the program for the C engine."""
        from hpcdist.kernels._engine import Program

        itemsize, dtype, op = self.elements
        op = "sum" if op == "avg" else op
        sizes = itemsize, self.inbox_offset, self.scratch_nbytes
        return Program(ProgramSource(self, self.code.stages, dtype.name, op, *sizes, self.identity, self.note))

    def sends_input(self, has_output: bool) -> bool:
        """Return whether a message is sent straight from the input. Without an output, TARGET is the input too."""
        regions = (Region.SOURCE,) if has_output else (Region.SOURCE, Region.TARGET)
        return any(
            instruction.action is Action.SEND and instruction.operands[0].region in regions
            for stage in self.code.stages
            for instruction in stage.instructions
        )

    def sent_nbytes(self, count: int, starts: tuple[list[int], list[int]] | None = None) -> int:
        """Return the bytes sent in messages, for `count` elements or for the chunk offsets of input and output."""
        elements = 0
        for stage in self.code.stages:
            offsets = starts or (near_equal(count, stage.chunks),) * 2
            for instruction in stage.instructions:
                if instruction.action is Action.SEND:
                    unit, own = instruction.extent.unit, offsets[bool(instruction.extent.region)]
                    rounds = range(stage.rounds(own[unit // stage.per_chunk + 1] - own[unit // stage.per_chunk]))
                    elements += sum(stage.elements(unit, instruction.units, own, number) for number in rounds)
        return elements * self.elements.itemsize


class ProgramSource(NamedTuple):
    """What the C engine reads of a `TypedProgram`, which it reports as `description`."""

    description: TypedProgram
    stages: tuple[Stage, ...]
    dtype: str
    op: str
    itemsize: int
    inbox_offset: int
    scratch_nbytes: int
    identity: int
    note: int


class Entry(NamedTuple):
    """The blocking calls for which the C engine's `enter` runs a program.

    Attributes:
        collective: The first argument of `enter`, interned. The next four are also compared with the arguments.
        has_out: Whether the argument `out` is not None.
        program: The program.
        shared_type: Arrays whose base has this type are refused. It may be None.
        buffer_holds: With the next three, the fields of the call's `ArgumentRoles`.
        smallest: The least length of the whole array.
        largest: Its greatest length.
        rank: This rank.
        size: The number of ranks.
        mpi_op: The object of mpi4py that may stand for `op`, or else `op`.
        has_counts: Whether the calls have unequal counts. Their length then counts as if all chunks were the largest.
        sends_input: Whether the program sends from `buffer`. A read-only one is then refused, and Python copies it.
    """

    collective: str
    dtype: np.dtype
    op: object
    algorithm: object
    root: int
    has_out: bool
    program: Program
    shared_type: type | None
    buffer_holds: int
    out_holds: int
    is_in_place: bool
    is_even: bool
    smallest: int
    largest: int
    rank: int
    size: int
    mpi_op: object
    has_counts: bool
    sends_input: bool = False


class Neighbor(NamedTuple):
    """The addresses in this process of a neighbor's banks and shared arrays, and the neighbor's process ID."""

    banks: int = 0
    source: int = 0
    target: int = 0
    process: int = 0


class EngineLayout(NamedTuple):
    """The memory that an engine works with, apart from the arrays of a run and its scratch buffer.

    Attributes:
        neighbors: The ranks of this node.
        me: This rank's index in `neighbors`.
        bank_nbytes: The size of a bank.
        turns: Address of two 64-bit counts of this rank's turns: in the entry banks and in the ring banks.
        shares_core: Whether a waiting rank yields its core after each poll.
        outgoing: Address of the outgoing check message.
        incoming: Address of up to `MAILBOXES` further ones, which follow each other.
        check_nbytes: The size of each.
        track: Address of the `Track` that records the runs, or 0.
    """

    neighbors: tuple[Neighbor, ...]
    me: int
    bank_nbytes: int
    turns: int
    shares_core: bool
    outgoing: int
    incoming: int
    check_nbytes: int
    track: int = 0


class RunArguments(NamedTuple):
    """The arguments of one run.

    Attributes:
        source: Address that element 0 of the whole array has, or would have, in the input.
        target: The same for the output.
        source_starts: Address of the input's chunk offsets (int64) followed by the total, or 0 for near-equal chunks.
        target_starts: The same for the output.
        length: Elements in the whole array.
        largest: With unequal chunks, the elements in the largest chunk of any rank.
        key: What the ranks compare besides the program's identity, or MISMATCH.
    """

    source: int = 0
    target: int = 0
    source_starts: int = 0
    target_starts: int = 0
    length: int = 0
    largest: int = 0
    key: int = 0


class Position(NamedTuple):
    """The instruction at which a run waits, or has failed.

    Attributes:
        program: The program.
        length: Elements in the whole array.
        stage: Index of the stage.
        instruction: Index of the instruction.
        round: Index of the round.
        rounds: The stage's number of rounds.
        due: The size in bytes of the awaited message.
        arrived: After WRONG_LENGTH, its real size.
    """

    program: TypedProgram
    length: int
    stage: int
    instruction: int
    round: int
    rounds: int
    due: int
    arrived: int

    @property
    def awaited(self) -> Instruction:
        """The instruction, or the one that started the message that it waits for."""
        *earlier, current = self.program.code.stages[self.stage].instructions[: self.instruction + 1]
        if current.action is not Action.WAIT:
            return current
        starts = Action.SEND, Action.RECEIVE, Action.SEND_CHECK, Action.RECEIVE_CHECK
        return next(
            instruction
            for instruction in reversed(earlier)
            if instruction.action in starts and instruction.number == current.number
        )
