"""Run an all-reduce that calls MPI itself: one of `hpcdist.explicit`, or a user's function of (comm, buffer).

A sweep times an `ExplicitRun`. Training wraps it in a plan, which `share_one_thread` lets overlap the backward pass.
"""

from __future__ import annotations

import threading
import traceback
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from types import FrameType
from typing import Any, TypeVar, cast

from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist import explicit
from hpcdist.algorithms.custom import EXPLICIT, EXPLICIT_MAIN, check_explicit, is_explicit
from hpcdist.algorithms.table import canonical_name
from hpcdist.collectives.agree.signature import Signature
from hpcdist.collectives.choose.choice import ChoiceSource
from hpcdist.collectives.choose.decision import Decision
from hpcdist.collectives.run.explicit.thread import ExplicitThread, idle_thread
from hpcdist.collectives.run.lifecycle import Bound
from hpcdist.collectives.run.plan_executor import PlanExecutor
from hpcdist.collectives.run.progress_thread import AUTO, THREAD, resolve_progress_mode
from hpcdist.device import Accelerator, accelerator_of
from hpcdist.device.paths import AWARE, HOST, STAGED
from hpcdist.device.transfers import on_gpu_of, on_host, restore_into
from hpcdist.device.ucx_cache import stale_cache
from hpcdist.errors import ArgumentError, FunctionError, NotCudaAwareError
from hpcdist.functions.deadlocks import FUNCTION_WATCH, Running
from hpcdist.functions.failures import REACHING_OUT, WrongFunctionError, cause_of, how_to_verify, only_within, together
from hpcdist.functions.known_sums import check_busy_stream, check_call, check_sums
from hpcdist.functions.loading import Function, is_lossy, load_own_function, why_unsupported
from hpcdist.functions.places import place_in
from hpcdist.functions.recording import Messages, RecordingComm
from hpcdist.functions.ucx_guard import guarded, guarding_other_calls
from hpcdist.mpi.collective_errors import agree
from hpcdist.mpi.comm_cache import CommCache, ranks_in
from hpcdist.mpi.failures import revoke_with_parent, survives
from hpcdist.mpi.library import problem_with_device_memory
from hpcdist.transport.mpi import MpiTransport
from hpcdist.util.paths import PACKAGE
from hpcdist.util.recorder import CallSpans
from hpcdist.util.watchdog import WATCHDOG, current_frames

T = TypeVar("T")

HOW_TO_STAGE = "if your function copies through the host itself, set FUNCTION.stages = True in its file"

_OWN_COMMS: CommCache[dict[str, MPI.Intracomm]] = CommCache()  # by name, so that stray messages reach nothing else
_LAST_FAILURES: dict[str, BaseException] = {}  # their frames keep the arrays alive, into which data may still arrive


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
        self._use(comm, None)
        self._thread: ExplicitThread | None = None
        self._own_spans: CallSpans | None = None
        self._call = f"{name} on {buffer.size} elements of {buffer.dtype}"
        self._rank = f"rank {comm.rank} of {comm.size}"
        self._advice = how_to_verify(name, comm.size, buffer.dtype)
        super().__init__()
        if not self._is_built_in:
            self._world_ranks = ranks_in(MPI.COMM_WORLD, comm)
            FUNCTION_WATCH.watch_for(self)

    def _use(self, comm: MPI.Intracomm, spans: CallSpans | None) -> None:
        self._comm = guarded(comm) if self._device and not self._is_built_in else comm
        self._messages = Messages(comm, spans.track) if spans else None
        if self._messages:
            self._comm = RecordingComm.over(self._comm, hpcdist_messages=self._messages)

    def record_with(self, spans: CallSpans) -> None:
        """See `Bound`. The built-in code records its phases itself."""
        if not self._is_built_in:
            super().record_with(spans)
            self._use(self._comm, spans)

    def move_to(self, thread: ExplicitThread) -> None:
        """Let `start` hand each run to `thread`. That records the run too, because nothing polls for its end."""
        self._thread = thread
        self._use(thread.comm, self._spans)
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
        FUNCTION_WATCH.calls += 1
        try:
            if self._messages:
                self._messages.begin_call()
            for function in self._functions:
                function(self._comm, self._buffer)
        except (Exception, SystemExit) as error:  # a caller would take some of these for an end on all ranks
            if isinstance(error, MPI.Exception) and survives():
                raise
            problem = f"{self._call} has failed: {cause_of(error, self._buffer)}"
            if self._is_built_in:
                raise RuntimeError(problem) from error
            raise FunctionError(f"{problem}; {self._advice}") from error
        finally:
            if self._messages:
                self._messages.end_call()

    def call_for_result(self, values: Any, context: Callable[[], AbstractContextManager[object]] = nullcontext) -> Any:
        """Call a user's function on `values` in place of the buffer, within a `context`. Return what it returns."""
        returned = []
        (function,) = self._functions
        is_traced = self._device and not self._run

        def call(comm: MPI.Intracomm, buffer: Any) -> None:
            with context(), guarding_other_calls() if is_traced else nullcontext():
                returned.append(function(comm, buffer))

        own = self._buffer, self._call
        self._functions = (call,)
        self._buffer = values
        self._call = f"{self._name} on {values.size} elements of {values.dtype}"
        self()
        self._functions = (function,)
        self._buffer, self._call = own
        return returned[0]

    def _fail(self, error: BaseException) -> None:
        super()._fail(error)
        if not (self._thread or self._is_built_in):  # a sweep goes on, and must not keep the buffer of each failure
            _LAST_FAILURES[self._name] = error
            self._buffer = None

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
        running = None if self._is_built_in else _running_function()
        return f"{self._rank} is {running[0] if running else f'in {self._call}'}"


def _running() -> tuple[ExplicitRun, list[list[FrameType]]] | None:
    """Return the run of a user's function in some thread, with that thread's stack, and then those of any helpers."""
    frames = current_frames()
    stacks = {thread: [frame for frame, _ in traceback.walk_stack(frames[thread])] for thread in frames}
    frames.clear()  # it includes this frame, and that cycle would keep the arrays of all threads alive
    stacks.pop(threading.get_ident())
    for thread, stack in stacks.items():
        calls = [frame for frame in stack if frame.f_code is ExplicitRun._call_functions.__code__]
        if calls and not (run := calls[0].f_locals["self"])._is_built_in:
            return run, [stack, *(stacks[other] for other in stacks.keys() - {thread, threading.main_thread().ident})]
    return None


def _running_function() -> tuple[str, str] | None:
    """Return the user's innermost line in the function that some thread runs, and how to check that function."""
    if not (running := _running()):
        return None
    run, stacks = running
    own, *others = map(_users_place, stacks)
    elsewhere = f", and another thread is at {max(others)}" if any(others) else ""
    return f"in {run._call}, at {own or 'a line of an installed package'}{elsewhere}", run._advice


def _running_call() -> Running | None:
    if not (running := _running()):
        return None
    run = running[0]
    ranks = range(MPI.COMM_WORLD.size) if run._name in REACHING_OUT else run._world_ranks
    return Running(ranks, getattr(run._buffer, "nbytes", 0))


def _users_place(stack: Sequence[FrameType]) -> str:
    return place_in(next((frame for frame in stack if not frame.f_code.co_filename.startswith(PACKAGE)), None))


WATCHDOG.own_function = _running_function
FUNCTION_WATCH.running = _running_call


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
        problem = "" if name in EXPLICIT_MAIN else why_unsupported(name, transport.size)
    except ValueError as error:
        problem = str(error)
    if accelerator_of(buffer) and not problem:
        path = STAGED if stages(name) else AWARE
    agree(transport.comm, not problem, problem, ArgumentError)
    sends_from_gpu = path == AWARE and transport.size > 1
    if sends_from_gpu and (reason := problem_with_device_memory() or stale_cache(buffer.device.id)):
        advice = f"{name.removeprefix(EXPLICIT)} works under any MPI" if name in EXPLICIT_MAIN else HOW_TO_STAGE
        problem = f"{name} cannot run: {reason}. Otherwise, {advice}"
    agree(transport.comm, not problem, problem, NotCudaAwareError)
    if name not in EXPLICIT_MAIN:
        with _borrowed([buffer]):
            check_sums(transport.comm, name, buffer, buffer.copy(), trial_for(transport, name, buffer))
    signature = Signature("allreduce", buffer.size, buffer.dtype.name, "sum", name)
    obstacle = _why_no_overlap(name, transport, accelerator_of(buffer))
    why = (
        f"it was requested; it blocks, after the backward pass, because {obstacle}" if obstacle else "it was requested"
    )
    why_path = "explicit code sends its own messages"
    return Decision(
        signature, transport.topology, 0, 0, why, path, why_path, False, source=ChoiceSource.REQUEST, node_path=path
    )


def check_buckets(transport: MpiTransport, name: str, runs: Sequence[Bound]) -> None:
    """Check a user's function on the buffers of `runs` in turn, as training calls it. Collective.

    Raises:
        WrongFunctionError: On all ranks, if it is wrong.
    """
    buffers = [cast("ExplicitRun", run)._buffer for run in runs]
    call = trial_for(transport, name, buffers[0])
    with _borrowed(buffers):
        for seed, buffer in enumerate([*buffers, *reversed(buffers)] if len(buffers) > 1 else []):
            check_call(transport.comm, name, buffer, call, " after a call on another gradient bucket", seed)
        check_busy_stream(transport.comm, name, buffers[0], call)


def problem_after_use(transport: MpiTransport, name: str, run: object) -> str:
    """Check a user's function once more after the calls of `run`, and return what is wrong with it, or "". Collective.

    A lossy function is left out, because it may add what it has withheld from earlier calls.
    """
    if not isinstance(run, ExplicitRun) or is_lossy(name):
        return ""
    try:
        with _borrowed([run._buffer]):
            check_call(transport.comm, name, run._buffer, trial_for(transport, name, run._buffer), " after training")
    except WrongFunctionError as error:
        return str(error)
    return ""


@contextmanager
def _borrowed(buffers: Sequence[Any]) -> Iterator[None]:
    """Let the block overwrite `buffers`. A function may keep something for each array, so it must see the real ones."""
    contents = [on_host(buffer).copy() for buffer in buffers]
    with on_gpu_of(buffers[0]):
        yield
    for buffer, values in zip(buffers, contents, strict=True):
        restore_into(buffer, values)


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


def guarded_call(transport: MpiTransport, name: str, work: Callable[[], T], is_first: bool = False) -> T:
    """Return the result of `work`, which calls a user's function; see `together`. Collective.

    If it `is_first`, the function is also kept from communicating with other ranks. That is too slow to be timed.
    """

    def first_call() -> T:
        with only_within(transport.comm, name):
            return work()

    return together(_own_comm(transport, "failures"), name, first_call if is_first else work)


def trial(transport: MpiTransport, run: ExplicitRun, values: Any, **options: Any) -> Any:
    """Call the user's function of `run` on `values`, and return what it returns. Collective."""
    return guarded_call(transport, run._name, partial(run.call_for_result, values, **options), not run._run)


def trial_for(transport: MpiTransport, name: str, buffer: Any) -> Callable[..., Any]:
    """Return a `trial` of a user's function for arrays like `buffer`, on the communicator of its plans. Collective."""
    return partial(trial, transport, ExplicitRun(name, _own_comm(transport, name), buffer))
