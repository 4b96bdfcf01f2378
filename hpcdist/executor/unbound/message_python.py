"""Plain Python interpreter of a `MessageStage`, for installations without compiled code."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.executor.compiled import POSITION
from hpcdist.executor.unbound.messages import MAX_RIDING, NBYTES, MessageStage
from hpcdist.executor.unbound.state import (
    CHECK_HEADER,
    IDENTITY,
    INVALID,
    KEY,
    RECEIVED_CHECK,
    SCRATCH,
    SENT_CHECK,
    SOURCE,
    TAG,
    TARGET,
)
from hpcdist.kernels.reduce import combination, combine_in_order
from hpcdist.schedule.unbound import Action, Instruction, Place, Region
from hpcdist.transport import TransferError

_memory = MPI.buffer.fromaddress


class PythonRun:
    """One execution of a stage through mpi4py and NumPy."""

    def __init__(
        self,
        stage: MessageStage,
        state: NDArray[np.int64],
        comm: MPI.Intracomm,
        source_starts: Sequence[int],
        target_starts: Sequence[int],
        rest: Callable[[], object] | None = None,
    ) -> None:
        """Prepare to run `stage` with the addresses in `state` and the given chunk offsets of the two buffers.

        If `rest` is given, messages are polled and `rest` is called between polls.
        """
        self._stage, self._state, self._comm, self._rest = stage, state, comm, rest
        self._words: list[int] = state.tolist()
        words = self._words
        self._starts = {region: source_starts if region is Region.SOURCE else target_starts for region in Region}
        self._bases = (
            words[SOURCE],
            words[TARGET],
            words[SCRATCH],
            words[SENT_CHECK] + CHECK_HEADER,
            words[SCRATCH] + stage.inbox_offset,
        )
        self._requests: dict[int, tuple[MPI.Request, int]] = {}  # by instruction index, with the message size

    def __call__(self) -> bool:
        """Execute all instructions. Return False if the stage is a check and the ranks make different calls."""
        with np.errstate(all="ignore"):
            for position, instruction in enumerate(self._stage.program.instructions):
                self._state[POSITION] = position
                if instruction.action is Action.WAIT:
                    self._wait(instruction.started)
                    continue
                region, unit = instruction.extent
                nbytes = self._offset(region, unit + instruction.units) - self._offset(region, unit)
                if instruction.action is Action.VERDICT and self._header(SENT_CHECK)[0] == INVALID:
                    return False
                if instruction.action >= Action.STAMP:
                    self._check(position, instruction, nbytes)
                elif nbytes:
                    self._move_data(position, instruction, nbytes)
        return True

    def _offset(self, region: Region, unit: int) -> int:
        program = self._stage.program
        elements = unit * program.capacity if region is Region.INBOX else program.offset(unit, self._starts[region])
        return elements * self._stage.elements.itemsize

    def _address(self, place: Place) -> int:
        return self._bases[place.region] + self._offset(*place)

    def _numbers(self, address: int, nbytes: int) -> NDArray:
        return np.frombuffer(_memory(address, nbytes), self._stage.elements.dtype)  # type: ignore[call-overload]

    def _header(self, buffer: int) -> memoryview:
        return memoryview(_memory(self._words[buffer], CHECK_HEADER)).cast("q")  # type: ignore[arg-type]

    def _start(self, position: int, instruction: Instruction, address: int, nbytes: int) -> None:
        start = self._comm.Isend if instruction.action in (Action.SEND, Action.SEND_CHECK) else self._comm.Irecv
        self._stage.rows[position, NBYTES] = nbytes
        request = start([_memory(address, nbytes), MPI.BYTE], instruction.peer, self._words[TAG])
        self._requests[position] = request, nbytes

    def _wait(self, started: int) -> None:
        if started in self._requests:
            (request, due), status = self._requests.pop(started), MPI.Status()
            if self._rest is None:
                request.Wait(status)
            else:
                while not request.Test(status):
                    self._rest()
            message = self._stage.program.instructions[started]
            if message.action is Action.RECEIVE and status.Get_count() != due:
                raise TransferError.of(status.Get_count(), due, message.peer)

    def _move_data(self, position: int, instruction: Instruction, nbytes: int) -> None:
        action, address = instruction.action, self._address(instruction.target)
        if action in (Action.SEND, Action.RECEIVE):
            self._start(position, instruction, address, nbytes)
            return
        target = self._numbers(address, nbytes)
        operands = [self._numbers(self._address(place), nbytes) for place in instruction.operands]
        if action is Action.COMBINE:
            combination(self._stage.elements.op, operands[0], operands[1], target)()
        elif action is Action.DIVIDE:
            combine_in_order("", operands, [target], instruction.divisor)
        elif action is Action.ZERO:
            target.fill(0)
        elif self._address(instruction.operands[0]) != address:
            np.copyto(target, operands[0])

    def _check(self, position: int, instruction: Instruction, nbytes: int) -> None:
        action, sent, received = instruction.action, self._words[SENT_CHECK], self._words[RECEIVED_CHECK]
        if action is Action.STAMP:
            header = self._header(SENT_CHECK)
            header[0], header[1] = int(self._stage.table[IDENTITY]), self._words[KEY]
        elif action is Action.SEND_CHECK:
            self._start(position, instruction, sent, CHECK_HEADER + nbytes)
        elif action is Action.RECEIVE_CHECK:
            self._start(position, instruction, received, CHECK_HEADER + MAX_RIDING)
        elif action is not Action.VERDICT:
            self._merge(action, nbytes)

    def _merge(self, action: Action, nbytes: int) -> None:
        header = self._header(SENT_CHECK)
        if header != self._header(RECEIVED_CHECK):
            header[0] = INVALID
        if header[0] == INVALID or not nbytes:
            return
        mine, theirs = (self._numbers(self._words[at] + CHECK_HEADER, nbytes) for at in (SENT_CHECK, RECEIVED_CHECK))
        if action is Action.ADOPT:
            np.copyto(mine, theirs)
        else:
            left, right = (theirs, mine) if action is Action.MERGE_BEFORE else (mine, theirs)
            combination(self._stage.elements.op, left, right, mine)()
