"""Run an all-reduce that calls MPI itself: one of `hpcdist.explicit`, or a user's function of (comm, buffer).

A sweep times an `ExplicitRun`. Training wraps it in a plan, which `share_one_thread` lets overlap the backward pass.
"""

from __future__ import annotations

import traceback
from collections.abc import Hashable, Sequence
from functools import partial
from time import monotonic
from typing import Any, cast

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist import explicit
from hpcdist.algorithms.custom import EXPLICIT, EXPLICIT_MAIN, check_explicit, is_explicit
from hpcdist.algorithms.table import canonical_name
from hpcdist.collectives.decision import Decision
from hpcdist.collectives.executor.lifecycle import Bound
from hpcdist.collectives.executor.progress_thread import AUTO, THREAD, resolve_progress_mode
from hpcdist.collectives.explicit_thread import ExplicitThread, idle_thread
from hpcdist.collectives.plan_executor import PlanExecutor
from hpcdist.collectives.signature import Signature
from hpcdist.collectives.tuning.choice import Source
from hpcdist.device import Accelerator, accelerator_of
from hpcdist.device.paths import AWARE, HOST, STAGED
from hpcdist.device.transfers import like, on_gpu_of, on_host
from hpcdist.errors import ArgumentError, NotCudaAwareError
from hpcdist.functions.known_sums import WrongFunctionError, check_sums
from hpcdist.functions.loading import Function, load_own_function
from hpcdist.mpi import ucx_comm
from hpcdist.mpi.collective_errors import agree, waiting_for_all
from hpcdist.mpi.comm_cache import CommCache
from hpcdist.mpi.failures import revoke_with_parent, survives
from hpcdist.mpi.library import problem_with_device_memory
from hpcdist.mpi.recording_comm import RecordingComm
from hpcdist.transport.mpi import MpiTransport
from hpcdist.util.backoff import wait_until
from hpcdist.util.recorder import CallSpans
from hpcdist.util.user_code import describe_failure
from hpcdist.util.watchdog import current_frames

HOW_TO_STAGE = "if your function copies through the host itself, set FUNCTION.stages = True in its file"
PATIENCE = 5.0  # seconds that a rank waits for the others, after the function has failed on it

_OWN_COMMS: CommCache[dict[str, MPI.Intracomm]] = CommCache()  # by name, so that stray messages reach nothing else


def functions_of(name: str, collective: str = "allreduce") -> tuple[Function, ...]:
    """Return the functions that make up a call of the algorithm `name`.

    Raises:
        ValueError: If a user's function cannot be loaded, or does not take a communicator and a buffer.
    """
    own_name = check_explicit(name).removeprefix(EXPLICIT)
    if name in EXPLICIT_MAIN:
        phases = explicit.ALGORITHMS[own_name]
        return {"allreduce": phases, "reduce_scatter": phases[:1], "allgather": phases[1:]}[collective]
    return (load_own_function(name),)


def stages(name: str) -> bool:
    """Return whether the function `name` declares that it passes only host memory to MPI."""
    return getattr(functions_of(name)[0], "stages", False) is True


def _asks_to_overlap(name: str) -> bool:
    """Return whether the code `name` may run in a thread. A user's function must say so."""
    return name in EXPLICIT_MAIN or getattr(functions_of(name)[0], "overlaps", False) is True


class ExplicitRun(Bound):
    """The algorithm `name` on one buffer. On a GPU, a run ends when its result is ready. Only `wait` raises errors."""

    executor = "explicit"

    def __init__(self, name: str, comm: MPI.Intracomm, buffer: Any, collective: str = "allreduce") -> None:
        self.requests = []
        self._functions = functions_of(name, collective)
        self._is_built_in = name in EXPLICIT_MAIN
        self._name = name
        self._buffer = buffer
        self._device = accelerator_of(buffer)
        self._comm = ucx_comm.guarded(comm) if self._device and not self._is_built_in else comm
        self._thread: ExplicitThread | None = None
        self._own_spans: CallSpans | None = None
        self._call = f"{name} on {buffer.size} elements of {buffer.dtype}"
        self._rank = f"rank {comm.rank} of {comm.size}"
        super().__init__()

    def record_with(self, spans: CallSpans) -> None:
        """See `Bound`. The built-in code records its phases itself."""
        if not self._is_built_in:
            super().record_with(spans)
            self._comm = RecordingComm.of(self._comm, spans.track)

    def move_to(self, thread: ExplicitThread) -> None:
        """Let `start` hand each run to `thread`. That records the run too, because nothing polls for its end."""
        self._thread = thread
        self._comm = RecordingComm.of(thread.comm, self._spans.track) if self._spans else thread.comm
        self._own_spans = self._spans
        self._spans = None
        thread.users.add(self)

    def _run_whole(self) -> None:
        if self._thread:
            super()._run_whole()
        elif self._device:
            with on_gpu_of(self._buffer):
                self._device.current().record().wait()  # for the input
                self._call_functions()
                self._device.current().record().wait()  # for the result
        else:
            self._call_functions()

    def _begin(self) -> None:
        assert self._thread, "without a thread, a run cannot be started, only called"
        call = self._call_functions
        if self._run == 1 or not self._is_built_in:  # the built-in code blocks only to meet new partners
            call = partial(self._thread.after_barrier, call)
        self._outcome = self._thread.submit(call, self._own_spans)

    def _call_functions(self) -> None:
        try:
            if isinstance(self._comm, RecordingComm):
                self._comm.step = 0
            for function in self._functions:
                function(self._comm, self._buffer)
        except (Exception, SystemExit) as error:  # a caller would take some of these for an end on all ranks
            if isinstance(error, MPI.Exception) and survives():
                raise
            cause = describe_failure(error, self._name.removeprefix(EXPLICIT))
            raise RuntimeError(f"{self._call} has failed: {cause}") from error

    def _attempt(self) -> bool:
        return self._outcome.done() and not self._outcome.exception()

    def _complete(self) -> None:
        assert self._thread
        self._thread.wait(self._outcome)

    def _forget(self) -> None:
        self._buffer = None
        if self._thread:
            self._thread.users.discard(self)

    def _position(self) -> Hashable:
        return None

    def need(self) -> None:
        """Stay out of the search for deadlocks, because the function may be computing."""

    def describe(self) -> str:
        """See `Bound`. It names the line at which a user's function stands, in whichever thread."""
        file = getattr(getattr(self._functions[0], "__code__", None), "co_filename", None)
        stacks = (traceback.walk_stack(frame) for frame in current_frames().values())
        lines = [line for stack in stacks for frame, line in stack if frame.f_code.co_filename == file]
        where = f", at line {lines[0]}" if lines and not self._is_built_in else ""
        return f"{self._rank} is in {self._call}{where}"


class ExplicitPlans(PlanExecutor):
    """Runs the plans of `decision_for`."""

    @staticmethod
    def takes(decision: Decision) -> bool:
        """See `PlanExecutor`."""
        return is_explicit(decision.signature.algorithm)

    def bind(self, buffer: NDArray, out: NDArray | None) -> Bound:
        """See `PlanExecutor`."""
        name = self.decision.signature.algorithm
        return ExplicitRun(name, _own_comm(self.transport, name), buffer)


def decision_for(transport: MpiTransport, name: str, buffer: Any) -> Decision:
    """Check that the explicit code `name` sums an array like `buffer`, and describe its plan. Collective.

    Raises:
        ArgumentError: On all ranks, if the code cannot run. It is a `WrongFunctionError` if it runs wrongly.
    """
    name = canonical_name(name)
    path = HOST
    problem = ""
    try:
        functions_of(name)
    except ValueError as error:
        problem = str(error)
    if accelerator_of(buffer) and not problem:
        path = STAGED if stages(name) else AWARE
    agree(transport.comm, not problem, problem, ArgumentError)
    if path == AWARE and transport.size > 1 and (reason := problem_with_device_memory()):
        advice = f"{name.removeprefix(EXPLICIT)} works under any MPI" if name in EXPLICIT_MAIN else HOW_TO_STAGE
        problem = f"{name} cannot run: {reason}. Otherwise, {advice}"
    agree(transport.comm, not problem, problem, NotCudaAwareError)
    if name not in EXPLICIT_MAIN:
        with on_gpu_of(buffer):
            check_sums(transport.comm, name, buffer, partial(_trial, transport, name, buffer))
    signature = Signature("allreduce", buffer.size, buffer.dtype.name, "sum", name)
    obstacle = _why_no_overlap(name, transport, accelerator_of(buffer))
    why = (
        f"it was requested; it blocks, after the backward pass, because {obstacle}" if obstacle else "it was requested"
    )
    why_path = "explicit code sends its own messages"
    return Decision(
        signature, transport.topology, 0, 0, why, path, why_path, False, source=Source.REQUEST, node_path=path
    )


def _why_no_overlap(name: str, transport: MpiTransport, device: Accelerator | None) -> str:
    """Return why the code `name` cannot run concurrently with the backward pass on this rank, or ""."""
    if MPI.Query_thread() < MPI.THREAD_MULTIPLE:
        return "MPI lacks MPI_THREAD_MULTIPLE"
    if resolve_progress_mode(AUTO, transport.topology, device is not None) != THREAD:
        return "on one node a thread would gain nothing"
    return "" if _asks_to_overlap(name) else "its file does not set FUNCTION.overlaps = True"


def share_one_thread(transport: MpiTransport, name: str, device: Accelerator | None, runs: Sequence[Bound]) -> bool:
    """Give the `runs` of plans of the code `name` a thread, if that can overlap them. Return whether so. Collective.

    All ranks must then start them in the same order. Without a thread, they can only be called.
    """
    if any(transport.exchange(_why_no_overlap(name, transport, device), "agree whether explicit code overlaps")):
        return False
    thread = idle_thread(transport, device)
    for run in runs:
        cast("ExplicitRun", run).move_to(thread)
    return True


def _own_comm(transport: MpiTransport, name: str) -> MPI.Intracomm:
    comms = _OWN_COMMS.lookup(transport.comm) or _OWN_COMMS.store(transport.comm, {})
    if name not in comms:
        comms[name] = revoke_with_parent(transport.comm.Dup(), transport.comm)
        transport.on_free.append(comms[name].Free)
    return comms[name]


def _trial(transport: MpiTransport, name: str, buffer: Any, pattern: NDArray) -> NDArray:
    """Return the function's result for an array like `buffer` that repeats `pattern`. Collective."""
    values = like(buffer, np.resize(pattern.astype(buffer.dtype), buffer.size))
    failure = None
    try:
        ExplicitRun(name, _own_comm(transport, name), values)()
    except RuntimeError as error:
        if isinstance(error, MPI.Exception):
            raise
        failure = error
    barrier = transport.comm.Ibarrier()
    deadline = monotonic() + PATIENCE
    with waiting_for_all(transport.comm, f"return from {name}"):
        wait_until(lambda: barrier.Test() or (failure is not None and monotonic() > deadline))
    if failure and not barrier.Test():
        raise failure  # the other ranks wait for this one within the function, so the job must be aborted
    problem = str(failure)
    if buffer.itemsize == 2:
        problem += "; MPI has no 16-bit floats, so send and receive array.view(numpy.uint16)"
    agree(transport.comm, not failure, problem, WrongFunctionError)
    return on_host(values)
