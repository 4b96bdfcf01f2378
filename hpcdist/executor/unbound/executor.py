"""The executor of one communicator's blocking calls."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from functools import partial
from itertools import pairwise
from typing import NamedTuple
from weakref import WeakValueDictionary

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.algorithms import recursive_doubling
from hpcdist.device.buffers import address_of
from hpcdist.executor.compiled import COUNT, DONE, HEAD, PATIENCE, PENDING, POSITION, WRONG_LENGTH, header_of
from hpcdist.executor.unbound import messages, shared
from hpcdist.executor.unbound import state as words
from hpcdist.executor.unbound.entry import check_array_layout
from hpcdist.executor.unbound.message_python import PythonRun
from hpcdist.executor.unbound.messages import MAX_RIDING, MessageStage
from hpcdist.executor.unbound.shared import BounceBuffers, DirectStage
from hpcdist.executor.unbound.stage import Elements, Stage
from hpcdist.kernels.machine_code import code_of
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.layout import near_equal
from hpcdist.schedule.unbound import with_check
from hpcdist.transport import TransferError
from hpcdist.transport.cross_memory import Probe, can_read, reader_address
from hpcdist.transport.mpi import MpiTransport, handle_word, native_library
from hpcdist.util.watchdog import WATCHDOG

ENTER, RESUME = (("executor.unbound.entry_loops", name) for name in ("enter", "resume"))
INTERRUPTED = "an earlier call on this communicator was interrupted or is still running, so the ranks are out of sync"

_IN_FLIGHT: list[object] = []  # keeps the memory of failed calls alive, because their messages may still arrive


def load_machine_code(one_node: bool) -> bool:
    """Load the compiled code that every blocking call needs, and return True. Raise an exception if that fails."""
    check_array_layout()
    if native_library() is None:
        raise ImportError("the C functions of mpi4py's MPI library were not found")
    for function in (ENTER, RESUME, shared.DIRECT if one_node else messages.RUN):
        code_of(*function)
    return True


class CallProgram:
    """The stages of a blocking call, for one collective, dtype, operator and size class.

    Attributes:
        stages: The stages, in execution order. The first includes the check that all ranks make the same call.
        name: Description of the call, for hang reports.
    """

    def __init__(self, stages: Sequence[Stage], identity: int, name: str) -> None:
        """Link `stages`. The call runs only if the programs of all ranks have the same non-negative `identity`."""
        self.stages, self.name = stages, name
        stages[0].table[words.IDENTITY] = identity
        for stage, following in pairwise(stages):
            stage.table[words.NEXT] = following.address


class UnequalChunks(NamedTuple):
    """The chunk boundaries of a call with unequal counts.

    Attributes:
        source: Element offset of each chunk of the input, followed by the total.
        target: The same for the output.
        largest: Elements in the largest chunk of any rank.
        key: A number that must be equal on all ranks, which they compare in place of the count.
    """

    source: NDArray[np.int64]
    target: NDArray[np.int64]
    largest: int
    key: int


class UnboundExecutor:
    """Runs the programs of one communicator's blocking calls, one at a time. It keeps no reference to any array.

    Attributes:
        compiled: Whether programs run as machine code.
        buffers: The bounce buffers, or None if the ranks can only exchange messages.
        single_copy: Whether the ranks can read each other's arrays directly.
        state: The state of the running call; see `state`.
        address: Address of `state`.
    """

    def __init__(self, transport: MpiTransport, compiled: bool, bounce: NDArray[np.uint8] | None) -> None:
        """Set up the executor. All ranks must do so in the same order relative to their plans, as it takes a tag.

        Args:
            transport: Transport of the communicator.
            compiled: Whether `load_machine_code` succeeded on all ranks.
            bounce: A zero-filled shared allocation of `shared.NBYTES` bytes, or None.
        """
        self.transport, self.compiled = transport, compiled
        self.buffers = None if bounce is None else BounceBuffers(transport, bounce)
        library = native_library()
        self._status = np.zeros(library.status_nbytes if library else 0, np.uint8)
        self._checks = np.zeros((2, words.CHECK_HEADER + (0 if self.buffers else MAX_RIDING)), np.uint8)
        self._scratch = np.empty(0, np.uint8)
        self.state = state = np.zeros(words.STATE_WORDS, np.int64)
        state[:HEAD] = header_of(library, self._status)
        state[[words.IRECV, words.COMM]] = library.irecv if library else 0, handle_word(transport.comm)
        state[words.TAG] = tag = transport.take_tag()
        state[[words.SENT_CHECK, words.RECEIVED_CHECK]] = [*map(address_of, self._checks)]
        state[words.BARRIER] = address_of(self.buffers.barrier) if self.buffers else 0
        self.address, self._words = address_of(state), state.data  # a memoryview is faster to index than an array
        self._resume: Callable[[], int] = partial(code_of(*RESUME).call, self.address) if compiled else int
        # A probe that finds a message returns without driving MPI, so this one looks for a tag that nothing sends.
        self._drive_mpi = partial(transport.comm.Iprobe, MPI.ANY_SOURCE, transport.answering(tag))
        self._programs: WeakValueDictionary[int, CallProgram] = WeakValueDictionary()  # by the address of each stage
        self._bare_check = self.program([self.check_stage()], words.INVALID, "a blocking call")
        self.single_copy = False
        self._rest: Callable[[Hashable], object] | None = None
        WATCHDOG.watch(self)

    @property
    def runs(self) -> int:
        """The number of calls so far, including the running one. It is the same on ranks that are in step."""
        return self._words[words.RUNS]

    def wait_with(self, rest: Callable[[Hashable], object], poll_ns: int) -> None:
        """Call `rest` whenever a call has polled in vain, which for a message means `poll_ns` nanoseconds.

        `rest` gets a value that changes as the call advances. It may sleep, or raise an exception to abandon the call.
        """
        self._rest, self._words[PATIENCE] = rest, poll_ns

    def _rest_once(self) -> None:
        if self._rest:
            self._rest((self._words[words.RUNS], self._words[words.STAGE], self._words[POSITION]))

    def allow_single_copy(self, probes: Sequence[Probe]) -> None:
        """Enable single-copy stages if every rank can read the memory of all others, given their probes. Collective."""
        readable = all(map(can_read, probes))
        self.single_copy = self.same_call(int(readable)) and readable
        self._processes = np.array([probe.process for probe in probes], np.int64)
        self.state[[words.READER, words.PROCESSES]] = reader_address(), address_of(self._processes)

    def check_stage(self, riding: Schedule | None = None, elements: Elements | None = None) -> Stage:
        """Return a stage that checks that all ranks make the same call.

        If the ranks exchange messages, a collective of at most `MAX_RIDING` bytes can ride with the check. `riding` is
        any of its schedules, and `elements` describes its data.
        """
        size, elements = self.transport.size, elements or Elements.moved(1)
        if self.buffers:
            return DirectStage(self.buffers, Schedule("check", size, 1, ()), elements)
        program = with_check(recursive_doubling(size), self.transport.rank, riding, elements.op == "avg")
        return MessageStage(program, elements, riding.chunks if riding else 1, self.compiled)

    def program(self, stages: Sequence[Stage], identity: int, name: str) -> CallProgram:
        """Link `stages` into a program for this executor, and enlarge the scratch buffer if they need more."""
        needed = max(stage.scratch_nbytes for stage in stages)
        if needed > self._scratch.nbytes:
            self._scratch = np.empty(needed, np.uint8)
            self.state[words.SCRATCH] = address_of(self._scratch)
        program = CallProgram(stages, identity, name)
        self._programs.update({stage.address: program for stage in stages})
        return program

    def drop_scratch(self) -> None:
        """Free the scratch buffer. The caller must have dropped all programs."""
        self._scratch = np.empty(0, np.uint8)

    def close(self) -> None:
        """Drop the references to the bounce buffers, so that their memory can be freed. No call may follow."""
        if self.buffers:
            self.buffers.memory = None

    def require_idle(self) -> None:
        """Raise RuntimeError if a call has started and not ended."""
        if self._words[words.STAGE]:
            raise RuntimeError(f"{INTERRUPTED}; end the job")

    def same_call(self, identity: int = words.INVALID) -> bool:
        """Return whether all ranks pass the same `identity`. The default matches nothing. Collective.

        This takes the place of a call's first stage, so other ranks may be running any program meanwhile.
        """
        self._bare_check.stages[0].table[words.IDENTITY] = identity
        return self.run(self._bare_check, 0, 0, 0)

    def run(
        self,
        program: CallProgram,
        source: int,
        target: int,
        count: int,
        chunks: UnequalChunks | None = None,
        arrays: object = None,
    ) -> bool:
        """Run `program` if all ranks make the same call, and return whether they do. Collective.

        Args:
            program: The program for the call's size class.
            source: Address that element 0 of the whole array has, or would have, in the input.
            target: The same for the output.
            count: Length of the whole array.
            chunks: The chunk boundaries, unless they are near-equal.
            arrays: The owners of the memory, which are kept alive if the call fails.
        """
        self.require_idle()
        state = self._words
        state[words.SOURCE], state[words.TARGET], state[words.ELEMENTS] = source, target, count
        if chunks:
            state[words.SOURCE_STARTS], state[words.TARGET_STARTS] = map(MPI.Get_address, chunks[:2])
            state[words.LARGEST], state[words.KEY] = chunks.largest, chunks.key
        else:
            state[words.SOURCE_STARTS], state[words.TARGET_STARTS], state[words.KEY] = 0, 0, count
        state[words.RUNS] += 1
        state[POSITION], state[words.STAGE] = 0, program.stages[0].address
        if self.compiled:
            return self.finish(self._resume(), (arrays, chunks))
        try:
            return self._run_in_python(program, count, chunks)
        except BaseException:
            _IN_FLIGHT.append((self, arrays))
            raise

    def finish(self, code: int, arrays: object) -> bool:
        """Complete the call for which compiled code returned `code`, and return whether all ranks made the same call.

        `arrays` holds the owners of the call's memory, which are kept alive if the call fails.
        """
        try:
            while code == PENDING:
                self._drive_mpi()  # other ranks may be blocked in MPI until this rank makes progress
                self._rest_once()
                code = self._resume()
            if code not in (DONE, words.DIFFERENT):
                raise self._error(code)
        except BaseException:
            _IN_FLIGHT.append((self, self._running(), arrays))
            raise
        return code != words.DIFFERENT

    def _run_in_python(self, program: CallProgram, count: int, chunks: UnequalChunks | None) -> bool:
        same, rest = True, self._rest_once if self._rest else None
        for stage in program.stages:
            assert isinstance(stage, MessageStage)
            self._words[words.STAGE] = stage.address
            even = near_equal(count, int(stage.table[words.CHUNKS]))
            starts = (chunks.source.tolist(), chunks.target.tolist()) if chunks else (even, even)
            if not (same := PythonRun(stage, self.state, self.transport.comm, starts[0], starts[1], rest)()):
                break
        self._words[words.STAGE] = 0
        return same

    def _running(self) -> tuple[CallProgram, Stage] | None:
        address = self._words[words.STAGE]
        program = self._programs.get(address)
        return (program, next(stage for stage in program.stages if stage.address == address)) if program else None

    def _error(self, code: int) -> Exception:
        running = self._running()
        if code == WRONG_LENGTH and running and isinstance(running[1], MessageStage):
            receive, due = running[1].awaited(self.state)
            return TransferError.of(self._words[COUNT], due, receive.peer)
        if code == words.UNREADABLE:
            return TransferError(
                "the kernel refused to read the array of another rank, which may have ended, or may have passed "
                "memory-mapped device memory; copy such arrays first, or choose an algorithm that sends messages"
            )
        return MPI.Exception(code)

    def progress(self) -> Hashable | None:
        """Return a value that changes as the running call advances, or None between calls. For the watchdog."""
        return (self._words[words.RUNS], self.describe(), self._words[POSITION]) if self._running() else None

    def describe(self) -> str:
        """Return one line for hang reports that names the running call and what this rank is waiting for."""
        where, running = f"rank {self.transport.rank} of {self.transport.size}", self._running()
        if running is None:
            return f"{where} is between two blocking calls"
        program, stage = running
        nbytes = self._words[words.ELEMENTS] * program.stages[-1].elements.itemsize
        return (
            f"{where} in {program.name} ({nbytes} bytes, call {self._words[words.RUNS]}): {stage.waits_for(self.state)}"
        )
