"""The interpreter of unbound programs in Python, with mpi4py's Isend, Irecv and Test and with NumPy.

It defines what the C extension must do, and replaces it where that is missing. Python has no atomic operations, so
programs that use flags may run here only if all their ranks are in one process.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from time import monotonic_ns, sleep
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.collectives.run.host.arguments import (
    DIFFERENT,
    DONE,
    MISMATCH,
    PENDING,
    REFUSED,
    WRONG_LENGTH,
    EngineLayout,
    Position,
    RunArguments,
    TypedProgram,
)
from hpcdist.device.buffers import address_of
from hpcdist.kernels.float_mode import in_default_mode
from hpcdist.kernels.reduce import HALF_FLOATS, LOGICAL, combination, combine_in_order, copy
from hpcdist.schedule.layout import near_equal
from hpcdist.schedule.program import HERE
from hpcdist.schedule.unbound import (
    BANK_HEADER,
    CACHE_LINE,
    CHECK_HEADER,
    ENTRY_BANKS,
    FLAG_AND_STAMP,
    LAST_PHASE,
    RING_BANKS,
    Action,
    Instruction,
    Place,
    Region,
    Stage,
)
from hpcdist.util.backoff import NAP
from hpcdist.util.recorder import LAST_ROUND, RECORDER, ROUND_SHIFT, Track

TEST_OF_ALL_NS = 50_000_000  # between two tests of all open requests
_ENTRY_TURNS = 0  # indices of the two counters at `EngineLayout.turns`
_RING_TURNS = 1
_MOVES = Action.SEND, Action.RECEIVE, Action.SEND_CHECK, Action.RECEIVE_CHECK, Action.ZERO, Action.FETCH
_WRITABLE = 0x200  # PyBUF_WRITE
_view_at = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_ssize_t, ctypes.c_ssize_t, ctypes.c_int)(
    ("PyMemoryView_FromMemory", ctypes.pythonapi)
)


def words_at(address: int, count: int) -> memoryview:
    """Return a writable view of `count` signed 64-bit integers."""
    return _view_at(address, 8 * count, _WRITABLE).cast("q")


@dataclass(slots=True)
class _Message:
    """A message that has started and is yet to be awaited."""

    request: Any
    nbytes: int
    is_exact: bool  # whether it is a receive that must have this size
    arrived: int | None = None  # its real size, once its request has completed

    def test(self, status: Any) -> int | None:
        """Return the real size if the request has completed, and otherwise None."""
        if self.arrived is None and self.request.Test(status):
            self.arrived = status.Get_count() if self.is_exact else self.nbytes
        return self.arrived


class ReferenceEngine:
    """Runs one program at a time. It has the methods of `kernels._engine.Engine`, which documents them.

    Attributes:
        hooks: Functions to call before instructions, by (stage, instruction). Fault injection uses them.
    """

    def __init__(self, comm: Any, tag: int, status: Any, layout: EngineLayout, track: Track | None = None) -> None:
        """Send on the mpi4py communicator `comm` with `tag`. `status` is an `MPI.Status` for the engine's own use."""
        self._comm = comm
        self._tag = tag
        self._status = status
        self._layout = layout
        self._track = track
        self._events: dict[int, int] = {}  # of the messages, by index
        self.runs = 0
        self.patience_ns = 0
        self.awake_ns = 0
        self.nap_ns = 0
        self.scratch: NDArray = np.empty(0, np.uint8)
        self.running = False
        self._is_bound = False
        self.hooks: dict[tuple[int, int], Callable[[], object]] = {}
        self._messages: dict[int, _Message] = {}  # by index
        self._next_test_of_all = 0
        self._location = 0, 0, 0, 1  # the fields stage, instruction, round and rounds of `Position`
        self._expected_nbytes = 0
        self._received_nbytes = 0

    def bind(self, program: TypedProgram, arguments: RunArguments) -> None:
        """Set the program and the arguments of the following runs."""
        self._program = program
        self._arguments = arguments
        self._is_bound = True

    def unbind(self) -> None:
        """Refuse further runs until the next `bind`."""
        self._is_bound = False

    def begin(self) -> int:
        """Start a run without executing anything."""
        if self.running or not self._is_bound:
            return REFUSED
        self.runs += 1
        self._scratch = address_of(self.scratch)
        self.running = True
        self._waits = self._execute()
        if self._track:
            nbytes = self._arguments.length * self._program.elements.itemsize
            self._event = self._track.begin_call(self._program.note, nbytes)
        return PENDING

    def run(self, finish: Callable[[int], object]) -> object:
        """Begin a run and resume it. Unless its result is DONE, pass that to `finish`."""
        if self.begin() != PENDING:
            return finish(REFUSED)
        code = self.resume(True)
        return None if code == DONE else finish(code)

    @in_default_mode
    def resume(self, block: bool) -> int:
        """Continue the run until it ends, or has waited for `patience_ns` (if `block`) or at all."""
        last_progress = monotonic_ns()
        deadline = last_progress + self.patience_ns if block else last_progress
        try:
            with np.errstate(all="ignore"):
                while self.running:
                    poll_failed = next(self._waits)
                    if not poll_failed:
                        last_progress = monotonic_ns()
                        continue
                    now = monotonic_ns()
                    if now >= self._next_test_of_all:
                        self._test_all(now)
                    if now >= deadline:
                        return PENDING
                    if 0 < self.awake_ns < now - last_progress:
                        sleep(max(NAP, self.nap_ns / 1e9))
                    elif self._layout.shares_core:
                        os.sched_yield()
        except StopIteration as end:
            self.running = end.value not in (DONE, DIFFERENT)
            if self._track:
                RECORDER.spans.end(self._event)
            return int(end.value)
        return DONE

    def _test_all(self, now: int) -> None:
        """Raise the error of any open request. The awaited rank may be waiting for the data of a failed send."""
        self._next_test_of_all = now + TEST_OF_ALL_NS
        for message in self._messages.values():
            message.test(self._status)

    def position(self) -> dict[str, Any] | None:
        """Return the fields of the run's `Position`, or None if there is none."""
        if not self.running:
            return None
        length = self._arguments.length
        return Position(self._program, length, *self._location, self._expected_nbytes, self._received_nbytes)._asdict()

    def abandon(self) -> list[int]:
        """Forget the messages in flight, and return the handles of their requests."""
        return [self._messages.pop(number).request.handle for number in list(self._messages)]

    # --- stages and rounds ---

    def _execute(self) -> Generator[bool, None, int]:
        """Run the program and return its result. Yield True after a failed poll, and False after each instruction."""
        key = self._arguments.key
        if key == MISMATCH:
            self._stamp = MISMATCH
        else:
            self._stamp = (self._program.identity + key * 0x9E3779B97F4A7C15) % 2**63
        for stage_index, stage in enumerate(self._program.code.stages):
            if code := (yield from self._execute_stage(stage_index, stage)):
                return code
        return DONE

    def _execute_stage(self, stage_index: int, stage: Stage) -> Generator[bool, None, int]:
        """Run the rounds of a stage. Return DONE to continue with the next stage, or else the result of the run."""
        rounds = self._begin_stage(stage)
        execute = self._recorded_instruction if self._track else self._instruction
        for round_index in range(rounds):
            self._round = round_index
            if round_index and stage.cells:
                self._take_turn(_RING_TURNS, first_bank=ENTRY_BANKS, banks=RING_BANKS)
            elif stage.uses_banks:
                self._take_turn(_ENTRY_TURNS, first_bank=0, banks=ENTRY_BANKS)
            for index, instruction in enumerate(stage.instructions):
                self._location = stage_index, index, round_index, rounds
                if round_index == 0 and (hook := self.hooks.get((stage_index, index))):
                    hook()
                if instruction.action >= Action.LEAVE and self._stamp == MISMATCH:
                    return DIFFERENT if instruction.action is Action.VERDICT else DONE
                if code := (yield from execute(instruction)):
                    return code
                yield False
        return DONE

    def _begin_stage(self, stage: Stage) -> int:
        """Compute the chunk offsets and the layout of the cells, and return the number of rounds."""
        arguments = self._arguments
        self._stage = stage
        self._source_starts = self._chunk_starts(arguments.source_starts)
        self._target_starts = self._chunk_starts(arguments.target_starts)
        self._first_cell = FLAG_AND_STAMP
        self._cell_nbytes = 8
        even_chunk = -(-arguments.length // stage.chunks)
        largest = arguments.largest * stage.merged if arguments.target_starts else even_chunk
        if not stage.cells:
            return stage.rounds(largest)
        nbytes = min(largest, stage.capacity) * self._program.elements.itemsize
        self._cell_nbytes = nbytes if nbytes <= CACHE_LINE else -(-nbytes // CACHE_LINE) * CACHE_LINE
        if FLAG_AND_STAMP + stage.cells * self._cell_nbytes > BANK_HEADER:
            self._first_cell = BANK_HEADER
        return stage.rounds(largest)

    def _chunk_starts(self, address: int) -> list[int]:
        """Return the stage's chunk offsets: those that are stored at `address`, or near-equal ones if that is 0."""
        stage = self._stage
        if not address:
            return near_equal(self._arguments.length, stage.chunks)
        return words_at(address, stage.chunks * stage.merged + 1)[:: stage.merged].tolist()

    def _take_turn(self, counter: int, first_bank: int, banks: int) -> None:
        """Advance one of this rank's turn counters, and select the bank of that turn."""
        turns = words_at(self._layout.turns, 2)
        self._turn = turns[counter] + 1
        turns[counter] = self._turn
        self._bank = (first_bank + self._turn % banks) * self._layout.bank_nbytes

    # --- memory ---

    def _bank_of(self, neighbor: int) -> int:
        if neighbor == HERE:
            neighbor = self._layout.me
        return self._layout.neighbors[neighbor].banks + self._bank

    def _offset(self, region: Region, unit: int) -> int:
        starts = self._source_starts if region is Region.SOURCE else self._target_starts
        return self._stage.offset(unit, starts, self._round) * self._program.elements.itemsize

    def _mailbox(self, place: Place) -> int:
        return self._layout.incoming + place.unit * self._layout.check_nbytes

    def _address(self, place: Place, skip: int = 0) -> int:
        """Return the address of the unit that is `skip` units into `place`."""
        region = place.region
        unit = place.unit + skip
        layout = self._layout
        if region is Region.BANK:
            return self._bank_of(place.neighbor) + self._first_cell + unit * self._cell_nbytes
        if region is Region.INBOX:
            unit_nbytes = self._stage.capacity * self._program.elements.itemsize
            return self._scratch + self._program.inbox_offset + unit * unit_nbytes
        arrays = self._arguments if place.neighbor == HERE else layout.neighbors[place.neighbor]
        if region is Region.SOURCE:
            base = arrays.source
        elif region is Region.TARGET:
            base = arrays.target
        elif region is Region.WORK:
            base = self._scratch
        elif region is Region.CHECK:
            base = layout.outgoing + CHECK_HEADER
        else:  # Region.MAILBOX
            return self._mailbox(place) + CHECK_HEADER
        return base + self._offset(region, unit)

    def _ranges(self, instruction: Instruction) -> Iterator[tuple[int, int]]:
        """Yield (units to skip, bytes) for each contiguous part of an instruction's range."""
        stage = self._stage
        region = instruction.extent.region
        first = instruction.extent.unit
        starts = self._source_starts if region is Region.SOURCE else self._target_starts
        itemsize = self._program.elements.itemsize
        if instruction.action is Action.COMBINE and (stage.cells or stage.repeats):
            for skip in range(instruction.units):
                yield skip, stage.elements(first + skip, 1, starts, self._round) * itemsize
        else:
            yield 0, stage.elements(first, instruction.units, starts, self._round) * itemsize

    def memory(self, address: int, nbytes: int, writes: bool) -> NDArray[np.uint8]:
        """Return the bytes that an instruction reads or `writes`. The interleaving checker overrides this."""
        return np.frombuffer(_view_at(address, nbytes, _WRITABLE), np.uint8)

    # --- instructions ---

    def _recorded_instruction(self, instruction: Instruction) -> Generator[bool, None, int]:
        assert self._track
        action = instruction.action
        is_check = action in (Action.SEND_CHECK, Action.RECEIVE_CHECK)
        nbytes = sum(part for _, part in self._ranges(instruction)) if instruction.note else 0
        note = instruction.note | min(self._round, LAST_ROUND) << ROUND_SHIFT
        event = self._track.begin_detail(note, nbytes) if nbytes or is_check else 0
        code = yield from self._instruction(instruction)
        if is_check or action in (Action.SEND, Action.RECEIVE):
            self._events[instruction.number] = event
        elif code == DONE:
            RECORDER.details.end(self._events[instruction.number] if action is Action.WAIT else event)
        return code

    def _instruction(self, instruction: Instruction) -> Generator[bool, None, int]:
        action = instruction.action
        if action is Action.COMBINE:
            for skip, nbytes in self._ranges(instruction):
                if nbytes:
                    self._combine(instruction, skip, nbytes)
        elif action is Action.WAIT:
            return (yield from self._wait(instruction.number))
        elif action is Action.SIGNAL:
            self.signal(words_at(self._bank_of(HERE), 2), self._turn * (LAST_PHASE + 1) + instruction.number)
        elif action is Action.AWAIT or (action is Action.MEET and not (self._round and self._stage.cells)):
            yield from self._await(instruction, self._turn)
        elif action is Action.AWAIT_BANK and self._round > RING_BANKS:
            yield from self._await(instruction, self._turn - RING_BANKS)
        elif action is Action.OFFER:
            cell = self.memory(self._address(instruction.targets[0]), 8, True)
            cell.view(np.int64)[0] = self._address(instruction.operands[0])
        elif action is Action.COMPARE and words_at(self._mailbox(instruction.operands[0]), 1)[0] != self._stamp:
            self._stamp = MISMATCH
        elif action in _MOVES:
            _, nbytes = next(self._ranges(instruction))
            self._move(instruction, nbytes)
        return DONE

    def _move(self, instruction: Instruction, nbytes: int) -> None:
        action = instruction.action
        layout = self._layout
        if action is Action.SEND_CHECK:
            message = self._address(instruction.operands[0]) - CHECK_HEADER
            words_at(message, 1)[0] = self._stamp
            self._start(instruction, self._comm.Isend, self.memory(message, CHECK_HEADER + nbytes, False))
        elif action is Action.RECEIVE_CHECK:  # a rank in another call may send any size
            inbox = self.memory(self._mailbox(instruction.targets[0]), layout.check_nbytes, True)
            self._start(instruction, self._comm.Irecv, inbox)
        elif nbytes and action is Action.SEND:
            source = self.memory(self._address(instruction.operands[0]), nbytes, False)
            self._start(instruction, self._comm.Isend, source)
        elif nbytes:
            target = self.memory(self._address(instruction.targets[0]), nbytes, True)
            if action is Action.RECEIVE:
                self._start(instruction, self._comm.Irecv, target)
            elif action is Action.ZERO:
                target.fill(0)
            else:  # all ranks are in this process
                offered = self.memory(self._address(instruction.operands[0]), 8, False).view(np.int64)[0]
                copy(target, self.memory(int(offered), nbytes, False))

    def _start(self, instruction: Instruction, start: Callable[..., Any], memory: NDArray[np.uint8]) -> None:
        request = start([memory, "B"], instruction.peer, self._tag)
        self._messages[instruction.number] = _Message(request, memory.nbytes, instruction.action is Action.RECEIVE)

    def _wait(self, number: int) -> Generator[bool, None, int]:
        if number not in self._messages:  # an empty message is skipped at both ends
            return DONE
        message = self._messages[number]
        self._expected_nbytes = message.nbytes
        while (arrived := message.test(self._status)) is None:
            yield True
        del self._messages[number]
        self._received_nbytes = arrived
        return DONE if self._received_nbytes == self._expected_nbytes else WRONG_LENGTH

    def _combine(self, instruction: Instruction, skip: int, nbytes: int) -> None:
        dtype = self._program.elements.dtype
        op = self._program.elements.op
        sources = [self._address(place, skip) for place in instruction.operands]
        factors = [place.factor for place in instruction.operands]
        is_unscaled = instruction.divisor == 1 and set(factors) == {1}
        is_copy = is_unscaled and len(sources) == 1
        targets = []
        for place in instruction.targets:
            address = self._address(place, skip)
            if not (is_copy and address == sources[0]):  # a copy onto itself must not count as a write
                targets.append(self.memory(address, nbytes, True).view(dtype))
        operands = [self.memory(address, nbytes, False).view(dtype) for address in sources]
        is_binary = len(operands) == 2 and len(targets) == 1
        if is_copy:
            for target in targets:
                copy(target, operands[0])
        elif op in LOGICAL:
            truth = np.empty(len(operands[0]), bool)
            combine_in_order(LOGICAL[op], [operand != 0 for operand in operands], [truth], 1)
            for target in targets:
                target[:] = truth
        elif is_unscaled and is_binary and dtype.kind != "c" and dtype not in HALF_FLOATS:
            combination(op, operands[0], operands[1], targets[0])()  # needs no temporary arrays
        else:
            combine_in_order(op, operands, targets, instruction.divisor, factors)

    def signal(self, header: memoryview, flag: int) -> None:
        """Store the stamp and the flag in this rank's bank. The interleaving checker overrides this."""
        header[1] = self._stamp
        header[0] = flag  # last, because a neighbor reads the stamp once it sees the flag

    def has_reached(self, header: memoryview, goal: int, address: int) -> bool:
        """Poll the flag in the bank at `address`. The interleaving checker overrides this."""
        return header[0] >= goal

    def _await(self, instruction: Instruction, turn: int) -> Iterator[bool]:
        address = self._bank_of(instruction.peer)
        header = words_at(address, 2)
        while not self.has_reached(header, turn * (LAST_PHASE + 1) + instruction.number, address):
            yield True
        if instruction.action is Action.MEET and header[1] != self._stamp:
            self._stamp = MISMATCH
