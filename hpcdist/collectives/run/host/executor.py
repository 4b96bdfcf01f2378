"""Run unbound programs on the C engine or its Python reference: wait for them, and report errors and hangs.

These choices come from informal microbenchmarks with Open MPI 5.0.11 on a virtual machine with 2 cores:

- Programs poll with `MPI_Test`, because `MPI_Wait` is no faster and cannot be interrupted. `MPI_Startall`,
  `MPI_Waitall` and partitioned messages were no faster than individual calls.
- The C code uses `MPI_Isend`, because Open MPI completes a short persistent send only after a round trip.
- Unless ranks share cores, a rank polls before it yields, because yielding may cost a whole time slice. After such a
  loss, waits sleep for a while instead, because the scheduler favors a thread that wakes up.
- Outside the drop-in, a wait returns to Python every 200 ms for signals and deadlines.
- In shared memory, each flag has one writer, and tiny data shares the flag's cache lines. These calls also poll MPI
  occasionally, so that the program's other messages make progress.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.collectives.run.host.arguments import (
    DIFFERENT,
    DONE,
    MPI_FAILED,
    PENDING,
    UNREADABLE,
    WRONG_LENGTH,
    EngineLayout,
    Neighbor,
    Position,
    RunArguments,
    TypedProgram,
)
from hpcdist.collectives.run.host.banks import Banks
from hpcdist.device.buffers import address_of
from hpcdist.errors import ArgumentError
from hpcdist.kernels.extension import ENGINE, Loaded, load
from hpcdist.mpi.collective_errors import raise_together
from hpcdist.schedule.unbound import CHECK_HEADER, MAILBOXES, Action
from hpcdist.transport import TransferError
from hpcdist.transport.members import Members
from hpcdist.util.recorder import RECORDER, Track, note_of
from hpcdist.util.watchdog import Need

if TYPE_CHECKING:
    from hpcdist.collectives.run.host.reference import ReferenceEngine

CHECK_NAME = "the check that all ranks make the same call"  # shown in watchdog reports
INTERRUPTED = "an earlier call on this communicator was interrupted or is still running, so the ranks are out of sync"
PATIENCE_NS = 200_000_000  # how long a run waits without the GIL before Python gets to handle signals
UNLIMITED_NS = 1 << 62
MOST_KEPT_NBYTES = 1 << 26  # a blocking call that needs more scratch memory holds it only while it runs

_NO_SCRATCH = np.empty(0, np.uint8)
_IN_FLIGHT: list[object] = []  # keeps the memory of failed runs alive, because their messages may still arrive


def load_engine(transport: Members) -> Loaded:
    """Return the C extension, unless it is disabled or missing, or cannot call this MPI library."""
    loaded = load(ENGINE)
    if loaded.module is not None and not transport.engine_arguments(0):
        return Loaded(None)
    return loaded


def _uses_messages(program: TypedProgram) -> bool:
    messages = Action.SEND, Action.RECEIVE, Action.SEND_CHECK, Action.RECEIVE_CHECK
    return any(instruction.action in messages for stage in program.code.stages for instruction in stage.instructions)


class Executor:
    """Runs one program at a time, with one message tag. It keeps no reference to the arrays of a completed run.

    Attributes:
        compiled: Whether the engine is the C extension.
        banks: The shared memory of this node, or None if the ranks only exchange messages.
        engine: The interpreter.
        track: Records the runs, or is None.
        rest: The function of `wait_with`, or None.
    """

    def __init__(
        self,
        transport: Members,
        tag: int,
        compiled: bool,
        banks: Banks | None = None,
        arrays: Sequence[tuple[int, int]] = (),
        payload_nbytes: int = 0,
    ) -> None:
        """Set up an engine. This does not communicate.

        Args:
            transport: Transport of the communicator.
            tag: Tag of all messages.
            compiled: Whether to use the C extension, which `load_engine` must have found. Banks need it.
            banks: The shared memory of this node.
            arrays: The addresses of each neighbor's input and output, if programs access them directly.
            payload_nbytes: The largest payload that can be piggybacked on a check message.
        """
        self.transport = transport
        self.compiled = compiled
        self.banks = banks
        mailboxes = MAILBOXES if transport.size > 2 else 1  # a rank with one partner needs only an inbox
        self._checks = np.zeros((1 + mailboxes, CHECK_HEADER + payload_nbytes), np.uint8)
        self._tag = tag
        self.track = transport.track(tag)
        self._layout = self._make_layout(arrays)
        self.engine: Any = self._compiled_engine() if compiled else self._reference_engine()
        self.engine.patience_ns = PATIENCE_NS
        self.drop_scratch()
        self.rest: Callable[[Hashable], object] | None = None
        self._abandoned = False  # the engine stays in an interrupted run, but this rank no longer waits for it

    def _make_layout(self, arrays: Sequence[tuple[int, int]]) -> EngineLayout:
        """Collect the addresses that the engine needs: of the neighbors' memory, and of the check messages."""
        outgoing, incoming = self._checks[0], self._checks[1:]
        layout = EngineLayout(
            neighbors=tuple(Neighbor(source=source, target=target) for source, target in arrays),
            me=0,
            bank_nbytes=0,
            turns=0,
            shares_core=self.transport.oversubscribed,
            outgoing=address_of(outgoing),
            incoming=address_of(incoming),
            check_nbytes=outgoing.nbytes,
            track=self.track.address if self.track else 0,
        )
        banks = self.banks
        if banks is None:
            return layout
        count = len(banks.addresses)
        arrays = arrays or [(0, 0)] * count
        processes = banks.processes or [0] * count
        neighbors = tuple(
            Neighbor(address, source, target, process)
            for address, (source, target), process in zip(banks.addresses, arrays, processes, strict=True)
        )
        return layout._replace(
            neighbors=neighbors, me=banks.node.me, bank_nbytes=banks.node.bank_nbytes, turns=address_of(banks.turns)
        )

    def _compiled_engine(self) -> Any:
        from hpcdist.kernels import _engine

        mpi = self.transport.engine_arguments(self._tag)
        assert mpi
        return _engine.Engine(mpi, self._layout)

    def _reference_engine(self) -> ReferenceEngine:
        from hpcdist.collectives.run.host.reference import ReferenceEngine

        comm, tag, status = self.transport.reference_arguments(self._tag)
        return ReferenceEngine(comm, tag, status, self._layout, self.track)

    def interpret(self) -> None:
        """Replace the C engine with the Python interpreter, for the same memory and messages."""
        compiled = self.engine
        self.engine = self._reference_engine()
        self.compiled = False
        compiled.unbind()
        self.engine.scratch = compiled.scratch
        self.engine.patience_ns = compiled.patience_ns
        self.engine.awake_ns = compiled.awake_ns

    @property
    def runs(self) -> int:
        """The number of runs so far, including the current one. It is the same on ranks that are in step."""
        return int(self.engine.runs)

    def wait_with(self, rest: Callable[[Hashable], object], patience_ns: int) -> None:
        """Call `rest` about every `patience_ns` nanoseconds while a run waits.

        `rest` gets a value that changes as the run advances. It may raise an exception to abandon the run.
        """
        self.rest = rest
        self.engine.patience_ns = patience_ns

    def sleep_after(self, seconds: float, nap: float = 0.0) -> None:
        """Let a wait that has lasted `seconds` sleep between its polls, for at least `nap`. By default, it yields."""
        self.engine.awake_ns = int(seconds * 1e9)
        self.engine.nap_ns = int(nap * 1e9)

    def load(self, program: TypedProgram, keeps_scratch: bool = True) -> Any:
        """Return `program` in the engine's form. With `keeps_scratch`, enlarge the scratch buffer for it."""
        self.require_idle()
        if not self.transport.has_messages and _uses_messages(program):
            raise ArgumentError(f"{program.name} sends messages, which needs an MPI launcher")
        if keeps_scratch and program.scratch_nbytes > self.engine.scratch.nbytes:
            self.engine.scratch = np.empty(program.scratch_nbytes, np.uint8)
        if self.track:
            program = self._with_notes(program, self.track)
        return program.compiled() if self.compiled else program

    def _with_notes(self, program: TypedProgram, track: Track) -> TypedProgram:
        from hpcdist.collectives.run.notes import ScheduleNotes

        code = ScheduleNotes(program.code.schedule, self.transport.rank, track.ranks).on_program(program.code)
        synchronizes = bool(program.identity) or program.title.startswith("allreduce")
        note = note_of(0, RECORDER.name(program.title or program.name), step=synchronizes)
        return program._replace(code=code, note=note)

    def drop_scratch(self) -> None:
        """Free the scratch buffer. The caller must have dropped all programs."""
        self.engine.scratch = _NO_SCRATCH

    def close(self) -> None:
        """Free the requests of an interrupted run, and let go of the shared memory. No run may follow."""
        self._abandoned = True
        self.engine.unbind()
        for handle in self.engine.abandon():
            self.transport.free_request(handle)
        if self.engine.running:
            _IN_FLIGHT.append(self)
        else:
            self.banks = None
            self.drop_scratch()

    def require_idle(self) -> None:
        """Raise RuntimeError if a run has started and not ended."""
        if self.engine.running:
            raise RuntimeError(f"{INTERRUPTED}; end the job")

    def run(self, program: Any, arguments: RunArguments, owners: object = None, scratch: NDArray | None = None) -> bool:
        """Run a program from `load` to its end, and return whether all ranks made the same call. Collective.

        `owners` are the objects that hold the memory of `arguments`. They are kept alive if the run fails.
        `scratch` takes the place of the scratch buffer for this run.
        """
        self.require_idle()
        if scratch is not None:
            own_scratch = self.engine.scratch
            self.engine.scratch = scratch
            calls_match = self.run(program, arguments, owners)
            self.engine.scratch = own_scratch
            return calls_match
        self.engine.bind(program, arguments)
        self.engine.begin()
        return self.finish(None, owners)

    def finish(self, code: int | None, owners: object) -> bool:
        """Complete the run whose last result was `code`, or that has just begun. Otherwise act like `run`."""
        try:
            if code is None:
                code = self.engine.resume(True)
            while code == PENDING:
                if self.rest:
                    self.rest(self.progress())
                code = self.engine.resume(True)
            if code not in (DONE, DIFFERENT):
                raise self.error(code)
        except BaseException:
            self._abandoned = True
            _IN_FLIGHT.append((self, owners))
            raise
        return code == DONE

    def error(self, code: int) -> Exception:
        """Return the exception for the result of a failed run."""
        if code == WRONG_LENGTH:
            position = Position(**self.engine.position())
            return TransferError.of(position.arrived, position.due, position.awaited.peer)
        if code == UNREADABLE:
            return TransferError(
                "the kernel refused to read the array of another rank, which may have ended, or may have passed "
                "memory-mapped device memory; copy such arrays first, or choose an algorithm that sends messages"
            )
        if code == MPI_FAILED:
            return self.transport.error_of(self.engine.mpi_error)
        return RuntimeError(f"{INTERRUPTED}; end the job")

    # --- hang reports ---

    def position(self) -> Position | None:
        """Return where the run is, or was last seen waiting if another thread is advancing it. None between runs."""
        fields = self.engine.position()
        return Position(**fields) if fields else None

    def progress(self) -> Hashable | None:
        """Return a value that changes as the run advances, or None between runs. For the watchdog."""
        position = self.position()
        if position is None:
            return None
        return self.runs, (position.stage, position.instruction, position.round)

    def need(self) -> Need | None:
        """Describe the running blocking call for the watchdog's search for deadlocks."""
        if self.rest or self._abandoned:  # `rest` has its own timeout, which a program may catch
            return None
        position = self.position()
        if position is None:
            return None
        nbytes = position.length * position.program.elements.itemsize
        return Need("blocking call", self.transport.watched_ranks, nbytes, self.progress())

    def describe(self) -> str:
        """Return one line that names the running blocking call and what this rank is waiting for."""
        where = f"rank {self.transport.rank} of {self.transport.size}"
        position = self.position()
        if position is None:
            return f"{where} is between two blocking calls"
        nbytes = position.length * position.program.elements.itemsize
        return f"{where} in {position.program.name} ({nbytes} bytes, call {self.runs}): {self.waits_for(position)}"

    def waits_for(self, position: Position) -> str:
        """Describe the step, and the message or the rank that a run is waiting for."""
        instruction = position.awaited
        action = instruction.action
        peer = instruction.peer
        step = f"step {instruction.step} of {len(position.program.code.schedule.steps)}"
        if action in (Action.MEET, Action.AWAIT, Action.AWAIT_BANK) and self.banks:
            if action is Action.MEET and not instruction.step:
                reached = "started"
            elif position.rounds > 1:
                reached = f"reached {step}, piece {position.round + 1} of {position.rounds}"
            else:
                reached = f"reached {step}"
            return f"waits for rank {self.banks.node.ranks[peer]} to have {reached}"
        check = CHECK_NAME if position.program.identity else "a barrier"
        descriptions = {
            Action.SEND: f"{step}: send {position.due} bytes to rank {peer}",
            Action.RECEIVE: f"{step}: receive {position.due} bytes from rank {peer}",
            Action.SEND_CHECK: f"{check}: send to rank {peer}",
            Action.RECEIVE_CHECK: f"{check}: receive from rank {peer}",
        }
        return descriptions.get(action, f"{step}: {action.name.lower()}")


def engine_here(transport: Members) -> tuple[bool, str | None]:
    """Return whether this rank can use the C engine, and an error message about HPCDIST_COMPILED or None."""
    module, error = load_engine(transport)
    return module is not None, error


def agreed_on_engine(answers: Sequence[tuple[bool, str | None]]) -> bool:
    """Return whether all ranks can use the C engine, given each one's `engine_here`.

    Raises:
        AgreedError: If HPCDIST_COMPILED is invalid or cannot be satisfied on some rank.
    """
    raise_together([error for _, error in answers])
    return all(has_engine for has_engine, _ in answers)
