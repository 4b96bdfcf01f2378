"""The stage that executes an unbound program with MPI messages, and its encoding for `message_loops`."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from hpcdist.executor.compiled import POSITION
from hpcdist.executor.unbound.stage import CHECK_NAME, Elements, Stage
from hpcdist.executor.unbound.state import STAGE_WORDS
from hpcdist.kernels.in_order import Reduction
from hpcdist.kernels.loops import loop
from hpcdist.kernels.machine_code import code_of
from hpcdist.schedule.unbound import NOWHERE, Action, Instruction, UnboundProgram

MAX_RIDING = 1 << 15  # bytes that can ride with the same-call check; below the eager limits of TCP transports
ALIGNMENT = 128  # bytes

# The words of the stage that follow the common ones.
ROWS, PER_CHUNK, CAPACITY, INBOX_OFFSET, LOOP, DATA = range(STAGE_WORDS, STAGE_WORDS + 6)
ARRAYS, LENGTH, STEPS = STAGE_WORDS + 6, STAGE_WORDS + 9, STAGE_WORDS + 10  # arguments of the NumPy inner loop
FIRST_ROW = STAGE_WORDS + 13

# The words of a row. A place takes two: its region and its first unit.
ACTION, UNITS, PEER, EXTENT, WRITTEN, LEFT, RIGHT = 0, 1, 2, 3, 5, 7, 9
STARTED = PEER  # WAIT has the index of the row that started the message in place of a peer
DIVISION_CODE, DIVISION_ROW = RIGHT, RIGHT + 1  # DIVIDE has an `in_order.Reduction` in place of a second operand
REQUEST, NBYTES = 11, 12  # written at run time: the MPI_Request, and the size of the message, or 0 if it was skipped
ROW = 13

RUN = "executor.unbound.message_loops", "run"


class MessageStage(Stage):
    """Executes an unbound program with nonblocking MPI messages.

    Attributes:
        program: The instructions.
        inbox_offset: Bytes from the start of the scratch buffer, which holds the WORK region, to the INBOX region.
    """

    def __init__(self, program: UnboundProgram, elements: Elements, chunks: int, compiled: bool) -> None:
        """Encode `program` for an array of `chunks` chunks. Machine code is loaded only if `compiled` is true."""
        self.program, self._compiled = program, compiled
        self._divisions: dict[float, Reduction] = {}
        self.inbox_offset = -(-program.work * elements.itemsize // ALIGNMENT) * ALIGNMENT
        self.scratch_nbytes = self.inbox_offset + program.inbox * elements.itemsize
        run, inner_loop = (code_of(*RUN).address, loop(elements.op, elements.dtype)) if compiled else (0, (0, 0))
        words = [len(program.instructions), program.per_chunk, program.capacity, self.inbox_offset, *inner_loop]
        words += [0] * (STEPS - ARRAYS) + [elements.dtype.itemsize] * 3
        for instruction in program.instructions:
            words += self._row(instruction, elements.dtype)
        super().__init__(program.schedule, elements, chunks, run, words)

    @property
    def rows(self) -> NDArray[np.int64]:
        """The encoded instructions, one per row."""
        return self.table[FIRST_ROW:].reshape(-1, ROW)

    def _row(self, instruction: Instruction, dtype: np.dtype) -> list[int]:
        left, right = (*instruction.operands, NOWHERE, NOWHERE)[:2]
        other = instruction.started if instruction.action is Action.WAIT else instruction.peer
        row = [instruction.action, instruction.units, other, *instruction.extent, *instruction.target, *left, *right]
        if instruction.action is Action.DIVIDE and self._compiled:
            if instruction.divisor not in self._divisions:
                self._divisions[instruction.divisor] = Reduction(dtype, [0], [0], 0, "", instruction.divisor)
            division = self._divisions[instruction.divisor]
            row[DIVISION_CODE], row[DIVISION_ROW] = division.code, division.row
        return [*row, 0, 0]

    def awaited(self, state: NDArray[np.int64]) -> tuple[Instruction, int]:
        """Return the instruction that this rank is executing or waiting for, and the size of its message in bytes."""
        index = min(int(state[POSITION]), len(self.program.instructions) - 1)
        if self.program.instructions[index].action is Action.WAIT:
            index = self.program.instructions[index].started
        return self.program.instructions[index], int(self.rows[index, NBYTES])

    def waits_for(self, state: NDArray[np.int64]) -> str:
        """Describe the step and the message that this rank is waiting for."""
        instruction, nbytes = self.awaited(state)
        step = f"step {instruction.step} of {len(self.schedule.steps)}"
        what = {
            Action.SEND: f"{step}: send {nbytes} bytes to rank {instruction.peer}",
            Action.RECEIVE: f"{step}: receive {nbytes} bytes from rank {instruction.peer}",
            Action.SEND_CHECK: f"{CHECK_NAME}, {step}: send to rank {instruction.peer}",
            Action.RECEIVE_CHECK: f"{CHECK_NAME}, {step}: receive from rank {instruction.peer}",
        }
        return what.get(instruction.action, f"{step}: {instruction.action.name.lower()}")
