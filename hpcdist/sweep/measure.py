"""Check and time all algorithms of a collective at one size, dtype and operation.

A benchmark case is one algorithm with one segment size and data path, either in place or out of place. All cases use
the same two buffers. Each case is first checked on fresh inputs and warmed up. The cases are then timed in rounds, over
which each case's samples are spread evenly, so that drift in machine speed affects all of them equally. An open plan
holds scratch memory, so the cases of a large size are opened in batches, which alternate in several passes.

With device buffers, each algorithm is measured on each data path, and the MPI library's time includes the staging
copies that it needs. All times are host wall-clock times from the call until the result is ready.
"""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, Self, TypeVar, cast

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.algorithms import ONE_KERNEL
from hpcdist.algorithms.custom import is_explicit, is_own_function
from hpcdist.algorithms.table import FAMILIES, family_of
from hpcdist.algorithms.uses import Reduction
from hpcdist.collectives.agree.arguments import Arguments, validated_for_plan
from hpcdist.collectives.agree.signature import Signature
from hpcdist.collectives.call import calls
from hpcdist.collectives.call.blocking import calls_of
from hpcdist.collectives.choose.choice import LIBRARY, NCCL
from hpcdist.collectives.choose.situation import why_unsupported_by_mpi
from hpcdist.collectives.plan.plan import Plan
from hpcdist.collectives.run.explicit.function import ExplicitRun, functions_of, guarded_call, trial, trial_for
from hpcdist.collectives.run.library.host import LibraryRun
from hpcdist.device import Accelerator
from hpcdist.device.paths import AUTO, AWARE, ENVIRONMENT, HOST, STAGED, asked_for
from hpcdist.errors import AgreedError
from hpcdist.functions.failures import NeedsAllRanksError, WrongFunctionError, WrongSumsError
from hpcdist.functions.known_sums import Trial, check_call, check_sums, explain
from hpcdist.functions.loading import is_lossy
from hpcdist.mpi.collective_errors import on_all
from hpcdist.mpi.world import sleeping_barrier
from hpcdist.sweep import baselines, pingpong
from hpcdist.sweep.baselines import MPI_OPS
from hpcdist.sweep.buffers import Buffers, DeviceBuffers
from hpcdist.sweep.collectives import ALLREDUCE, BLOCKING, COLLECTIVES, IN_PLACE, NCCL_CALLS, OF_NCCL, PINGPONG
from hpcdist.sweep.contents import POISON, Point, ReferenceData
from hpcdist.sweep.library import ForcedAlgorithm, Library
from hpcdist.sweep.paths import ON_HOST, Paths
from hpcdist.sweep.pingpong import Pair, pair_of
from hpcdist.sweep.record import CALL, FIXED, grouped, is_schedule, of_library
from hpcdist.sweep.timing import LEAST_SAMPLES, LONG_CALL, SamplingBudget, collector_paused, sample
from hpcdist.sweep.validation import Expected, Mismatch, bits, expected_result, gather_mismatches, load
from hpcdist.transport.mpi import transport_of
from hpcdist.util.recorder import CallSpans
from hpcdist.util.sampling import order
from hpcdist.util.stop_request import StopRequest

T = TypeVar("T")

ONLY_BLOCKING_ON_GPUS = ("gather", "scatter")  # these have no plans there
MPI_DTYPES = ("float64", "float32", "int64", "int32")


class StoppedError(Exception):
    """Some rank has received a signal. Raised on all ranks."""


def poll_stop(stop: StopRequest, comm: MPI.Intracomm) -> None:
    """If any rank has been asked to stop, give all ranks its exit code and raise `StoppedError`. Collective."""
    code = np.array(stop.exit_code)
    comm.Allreduce(MPI.IN_PLACE, code, MPI.MAX)
    if code:
        stop.exit_code = int(code)
        raise StoppedError


@dataclass
class Case:
    """One benchmark case of a sweep: an algorithm with one segment size and data path, in place or out of place.

    `call` runs the collective once, and must be used inside `with chosen():`, which forces the MPI library's algorithm
    or a blocking call's path, if necessary. `plan` is the hpcdist plan, if it has one. `result` is the slice of the
    buffer that receives the result. `pair` is the two ranks of a ping-pong. `finish` waits for calls that only enqueue
    their work. `reopen` creates the case again, after `close`. Explicit code has `own_comm` to itself, so that its
    stray messages reach nothing else; in one of its phases, `own_part` is what this rank has between the two.
    """

    algorithm: str
    placement: str
    call: Callable[[], object]
    plan: Any = None
    segment_nbytes: int | None = None
    chosen: Callable[[], AbstractContextManager[object]] = nullcontext
    bad: Mismatch | WrongSumsError | None = None
    samples: int = 0
    iterations: int = 0
    times: list[float] = field(default_factory=list)
    path: str = HOST
    result: slice = field(default_factory=lambda: slice(None))
    pair: Pair | None = None
    finish: Callable[[], object] | None = None
    reopen: Callable[[], Case] | None = None
    is_long: bool = False  # whether a call takes `LONG_CALL` or more
    node_path: str | None = None  # see `Record`
    may_fall_back: bool = False  # whether hpcdist chooses the path of its device buffers
    own_comm: MPI.Intracomm | None = None
    own_part: slice | None = None
    has_run: bool = False  # these three concern a user's function
    failure: AgreedError | None = None
    advice: str = ""

    def close(self) -> None:
        """Release the plan and the memory that the call holds. Collective."""
        if self.plan:
            self.plan.close()
        if self.own_comm:
            self.own_comm.Free()
        self.call = _closed

    def fail(self, error: AgreedError) -> None:
        """Note that a user's function has raised an exception."""
        self.failure = type(error)(str(error))  # the traceback would keep the buffers alive
        self.own_comm = None  # never freed, so that no later communicator gets its stray messages

    def open(self) -> None:
        """Make a closed case callable again. Collective."""
        assert self.reopen
        fresh = self.reopen()
        self.call = fresh.call
        self.plan = fresh.plan
        self.own_comm = fresh.own_comm

    @property
    def in_place(self) -> bool:
        """Whether the result replaces the input."""
        return self.placement == IN_PLACE

    def peer_of(self, rank: int) -> int | None:
        """Return the ping-pong partner of `rank`, or None if `rank` is not in the pair."""
        return sum(self.pair) - rank if self.pair and rank in self.pair else None

    @property
    def kind(self) -> tuple[str, int | None, str, str | None]:
        """The algorithm, segment size and data paths, shared by a benchmark's in-place and out-of-place variants."""
        return self.algorithm, self.segment_nbytes, self.path, self.node_path


class Bench:
    """Checks and times several algorithms on the same buffers, at one buffer size, dtype and operation.

    Each variant of an algorithm is a benchmark case (`Case`). Use the object as a context manager, to close its plans.

    The constructor and all methods are collective over `comm`.

    Args:
        comm: The communicator.
        point: Size, dtype and operation.
        algorithms: Names of hpcdist algorithms, of the MPI call, or of algorithms in `library`.
        segments: Segment sizes in bytes. Sizes that leave the buffer unsplit share one case.
        seed: Random seed for the test data.
        placements: "in_place", "out_of_place" or both. Default: all that the collective supports.
        library: Forces the MPI library's individual algorithms, or None if they are not measured.
        accelerator: Device that holds the buffers, or None for host memory.
        paths: Available data paths. Each path that a plan actually uses gets its own case.
        most_open: The number of cases that may be open at once. If there are more, only `batches` opens them.
        poll: Called by all ranks before each sample and check. It may raise on all ranks, to stop the measurement.

    Raises:
        AgreedError: On all ranks, if any rank cannot allocate its buffers.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        point: Point,
        algorithms: Sequence[str],
        segments: Sequence[int | None] = (None,),
        seed: int = 0,
        placements: Sequence[str] | None = None,
        library: Library | None = None,
        accelerator: Accelerator | None = None,
        paths: Paths = ON_HOST,
        most_open: int = sys.maxsize,
        poll: Callable[[], object] = lambda: None,
    ):
        self.comm, self.point, self.contents = comm, point, ReferenceData(point, comm.size, seed)
        self.accelerator, self.buffers = accelerator, DeviceBuffers(accelerator) if accelerator else Buffers()
        self.source, self.target = on_all(
            comm, lambda: [self.buffers.empty(point.count, point.dtype) for _ in range(2)]
        )
        self.library = library
        self.cases: list[Case] = []
        self._paths = paths
        self._lacks_plans = bool(accelerator) and point.collective in ONLY_BLOCKING_ON_GPUS
        self._most_open = most_open
        self._poll = poll
        self._is_batched = False
        self._input: Expected | None = None  # the contents of `source`, while it holds the test input
        try:
            for name in algorithms:
                places = (IN_PLACE,) if is_explicit(name) else placements or COLLECTIVES[point.collective].placements
                for segment in distinct(self._segments(name, segments), point.nbytes):
                    for path in paths.of(name):
                        for place in places:
                            self._add(partial(self._case, name, place, segment, path))
        except AgreedError:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None or isinstance(error, AgreedError | StoppedError | GeneratorExit):  # others may be this rank's
            self.close()

    def close(self) -> None:
        """Close all benchmark cases."""
        for case in self.cases:
            case.close()
            case.reopen = case.finish = None  # reference cycles, which would keep the buffers until a collection

    def _segments(self, algorithm: str, asked: Sequence[int | None]) -> Sequence[int | None]:
        if self.library and algorithm.startswith(FIXED):
            return self.library.segments(algorithm, asked)
        is_call = self._lacks_plans or algorithm.startswith(BLOCKING)
        return asked if is_schedule(algorithm) and not is_call else (None,)

    def _add(self, create: Callable[[], Case]) -> None:
        """Add a benchmark case unless it is a duplicate, as when the data path "auto" equals another requested path."""
        if len(self.cases) >= self._most_open:
            self._is_batched = True
            for earlier in self.cases:
                earlier.close()
        case = create()
        case.reopen = create
        is_duplicate = not of_library(case.algorithm) and any(
            (case.kind, case.placement) == (old.kind, old.placement) for old in self.cases
        )
        if is_duplicate or self._is_batched:
            case.close()
        if not is_duplicate:
            self.cases.append(case)

    def batches(self, cases: Sequence[Case]) -> Iterator[Sequence[Case]]:
        """Yield `cases` in batches. The cases of a batch are open until the next batch is requested."""
        if not self._is_batched:
            yield cases
            return
        by_placement = grouped(cases, lambda case: case.placement).values()
        for start in range(0, max(map(len, by_placement), default=0), self._most_open):
            for rivals in by_placement:
                batch = rivals[start : start + self._most_open]
                for case in batch:
                    case.open()
                yield batch
                for case in batch:
                    case.close()

    def _case(self, algorithm: str, placement: str, segment_nbytes: int | None, path: str) -> Case:
        given, result = self._arguments(placement), self.contents.result(self.comm.rank)
        if algorithm == COLLECTIVES[self.point.collective].nonblocking:
            call = validated_for_plan(given, transport_of(self.comm))
            return Case(algorithm, placement, LibraryRun(self.comm, call), result=result)
        if is_explicit(algorithm):
            return self._explicit_case(algorithm, path)
        if algorithm in NCCL_CALLS.values():
            return self._nccl_case(algorithm, placement, given.buffer)
        if of_library(algorithm) and algorithm != NCCL:
            return self._library_case(algorithm, placement, segment_nbytes, path)
        may_fall_back = bool(self.accelerator) and path == AUTO and algorithm.removeprefix(BLOCKING) != ONE_KERNEL
        if self._lacks_plans or algorithm.startswith(BLOCKING):
            taken = self._paths.taken[path]
            return Case(
                algorithm,
                placement,
                self._blocking_call(algorithm.removeprefix(BLOCKING), given),
                chosen=partial(_on_path, path),
                path=taken,
                result=result,
                finish=self._synchronize if self.accelerator else None,
                node_path=self._paths.node_path if path == AUTO else None,
                may_fall_back=may_fall_back,
            )
        plan = calls.plan(
            self.comm,
            given.buffer,
            given.out,
            algorithm=algorithm,
            op=given.op,
            segment_nbytes=segment_nbytes,
            path=path,
            collective=self.point.collective,
        )
        run = partial(_start_and_wait, plan) if plan.algorithm == ONE_KERNEL else plan  # calling it would not wait
        if algorithm == NCCL:
            return Case(algorithm, placement, run, plan, path=NCCL)
        case = Case(algorithm, placement, run, plan, plan.segment_nbytes, path=plan.path, result=result)
        case.may_fall_back = may_fall_back
        self._note_paths(case)
        return case

    def _note_paths(self, case: Case) -> None:
        """Give `case` the paths that it has just taken, and drop the samples that it took on others."""
        if not case.may_fall_back:
            return
        set_ups = [case.plan.collective] if case.plan else calls_of(self.comm).on_device.plans.collectives.values()
        automatic = [set_up for set_up in set_ups if set_up.signature.path == AUTO]
        if automatic:
            decision = max(automatic, key=lambda set_up: set_up.last_call).decision
            taken = decision.path, None if decision.node_path == decision.path else decision.node_path
            if (case.path, case.node_path) != taken:
                case.path, case.node_path = taken
                case.times.clear()

    def _blocking_call(self, algorithm: str, given: Arguments) -> Callable[[], object]:
        if given.collective == ALLREDUCE:
            out = {} if given.out is None else {"out": given.out}
            return partial(calls.allreduce, self.comm, given.buffer, given.op, algorithm, **out)
        return partial(getattr(calls, given.collective), self.comm, given.buffer, given.out, algorithm=algorithm)

    def _synchronize(self) -> None:
        assert self.accelerator
        self.accelerator.current().record().wait()

    def _explicit_case(self, algorithm: str, path: str) -> Case:
        collective = self.point.collective
        comm = self.comm.Dup()
        call = ExplicitRun(algorithm, comm, self.target, collective)
        if track := transport_of(self.comm).track(-1):  # no plan has this tag
            call.record_with(CallSpans(track, f"{collective} by {algorithm}", self.point.nbytes, synchronizes=True))
        case = Case(algorithm, IN_PLACE, call, path=path if self.accelerator else HOST, own_comm=comm)
        if collective != ALLREDUCE:
            self.buffers.fill(self.target, 0)
            (scatter_reduce,) = functions_of(algorithm, "reduce_scatter")
            case.own_part = scatter_reduce(comm, self.target)
        return case

    def _nccl_case(self, algorithm: str, placement: str, source: Any) -> Case:
        """Return NCCL's call as nccl-tests times it: a sample enqueues all of its calls, and then waits once."""
        assert self.accelerator
        call = baselines.nccl_call(self.comm, self.contents, self.accelerator, source, self.target)
        result = self.contents.result(self.comm.rank)
        return Case(algorithm, placement, call, path=NCCL, result=result, finish=self._synchronize)

    def _arguments(self, placement: str) -> Arguments:
        """Return the arguments of an hpcdist plan on this object's buffers."""
        collective, own = self.point.collective, self.contents.part(self.comm.rank)
        buffer, out = (self.target, None) if placement == IN_PLACE else (self.source, self.target)
        if collective == "gather":
            buffer = buffer[own]
        if collective == "scatter":
            out = self.target[own]
        return Arguments(collective, buffer, out, self.point.op if COLLECTIVES[collective].reduces else "sum")

    def _library_case(self, algorithm: str, placement: str, segment_nbytes: int | None, path: str) -> Case:
        device = self.accelerator
        path = path if device else HOST
        source = self.target if placement == IN_PLACE else self.source
        if self.point.collective == PINGPONG:
            pair = pair_of(algorithm)
            call = pingpong.call(self.comm, pair, bits(source), bits(self.target), device if path == STAGED else None)
            return Case(algorithm, placement, call, path=path, pair=pair)
        forced = ForcedAlgorithm(self.comm)
        if self.library and not algorithm.startswith(CALL):
            forced = self.library.forced(algorithm, segment_nbytes)
        if device and path != AWARE:
            call = baselines.staged_call(forced.comm, self.contents, device, source, self.target)
        else:
            call = baselines.mpi_call(forced.comm, self.contents, source, self.target)
            call = baselines.aware_call(device, call) if device else call
        result = baselines.result_of(self.contents, self.comm.rank)
        return Case(algorithm, placement, call, None, forced.segment_nbytes, forced.chosen, path=path, result=result)

    # --- correctness ---

    def check(self, cases: Sequence[Case] | None = None) -> None:
        """Run each of `cases`, by default all, once on the test input, and record wrong elements in its `bad`."""
        for case in self.cases if cases is None else cases:
            self._poll()
            if is_own_function(case.algorithm):
                self._check_function(case, partial(check_sums, self.comm, case.algorithm, self.target, self.source))
                if case.bad or case.failure or is_lossy(case.algorithm):
                    continue
            returned = self._run_on_test_input(case)
            case.bad = None if case.failure else gather_mismatches(self.comm, self._mismatch(case))
            if case.bad and is_own_function(case.algorithm):
                again = trial_for(transport_of(self.comm), case.algorithm, self.target)
                case.advice = explain(self.comm, case.algorithm, self.source, self.target, returned, again)
            if case.bad:
                self._input = None  # the case may have overwritten it

    def check_again(self, cases: Sequence[Case]) -> None:
        """Check that the users' functions among `cases` are still right after the calls that have been timed."""
        for case in cases:
            if is_own_function(case.algorithm) and not case.failure:
                check = partial(check_call, self.comm, case.algorithm, self.target, when=" after its timed calls")
                self._check_function(case, check)

    def _check_function(self, case: Case, check: Callable[[Trial], None]) -> None:
        self._input = None
        try:
            check(partial(trial, transport_of(self.comm), cast("ExplicitRun", case.call)))
        except WrongSumsError as error:
            case.bad = error.with_traceback(None)  # that would keep the buffers alive
        except (WrongFunctionError, NeedsAllRanksError) as error:
            case.fail(error)

    def _run_on_test_input(self, case: Case) -> object:
        """Run `case` once, and return what a user's function returns."""
        rank = self.comm.rank
        if self._input is None:
            self._input = load(self.buffers, self.source, self.contents.before(rank))
        if case.own_part and self.point.collective == "allgather":
            load(self.buffers, self.target, self.contents.after(rank))
            self.buffers.fill(self.target[: case.own_part.start], POISON)
            self.buffers.fill(self.target[case.own_part.stop :], POISON)
        elif case.in_place:
            self.buffers.copy(self.target, self.source)
        else:
            self.buffers.fill(self.target, POISON)
        if is_own_function(case.algorithm):
            return self._guarded(case, partial(cast("ExplicitRun", case.call).call_for_result, self.target), None)
        with case.chosen():
            sample(self.comm, case.call, 1, case.finish)
        return None

    def _guarded(self, case: Case, work: Callable[[], T], if_failed: T) -> T:
        """Return the result of `work`, which calls a user's function, unless that function fails or has failed."""
        if not case.failure:
            is_first = not case.has_run
            case.has_run = True
            try:
                return guarded_call(transport_of(self.comm), case.algorithm, work, is_first)
            except (WrongFunctionError, NeedsAllRanksError) as error:
                case.fail(error)
        return if_failed

    def _mismatch(self, case: Case) -> Mismatch | None:
        assert self._input
        rank = self.comm.rank
        expected, where = self._result, case.result
        if (peer := case.peer_of(rank)) is not None:
            expected = Expected.of(self.contents.before(peer))
        elif case.own_part and self.point.collective == "reduce_scatter":
            expected, where = Expected.of(self.contents.reduced(case.own_part)), case.own_part
        mismatch = expected.mismatch(self.buffers, self.target[where], rank, "result")
        if mismatch or case.in_place:
            return mismatch
        return self._input.mismatch(self.buffers, self.source, rank, "untouched input")

    @cached_property
    def _result(self) -> Expected:
        return expected_result(self.comm, self.contents)

    # --- timing ---

    def warm_up(self, effort: SamplingBudget, cases: Sequence[Case]) -> None:
        """Warm up `cases`, and choose how many samples and calls per sample fit the budget `effort`."""
        self._clear()
        for case in cases:
            seconds = [self.sample(case, 1) for _ in range(effort.warmup)]
            operation = self.comm.allreduce(min(seconds), MPI.MAX)
            case.samples, case.iterations = effort.divide(operation)
            case.is_long = operation >= LONG_CALL

    def rounds(self, cases: Sequence[Case], part: int = 0, parts: int = 1) -> Iterator[int]:
        """Time `cases` in rounds, and yield the round number after each round.

        This takes one of several equal `parts` of their samples. A slow case, which has fewer, leaves out some rounds.
        """
        shares = [(case, len(range(part, case.samples, parts))) for case in cases]
        count = max((samples for _, samples in shares), default=0)
        self._clear()
        for number in range(count):
            with collector_paused():
                for case, samples in order(shares, number):
                    if (number * samples + count // 2) % count + samples >= count:  # at even intervals
                        case.times.append(self.sample(case, case.iterations, warm=not case.is_long))
            yield number

    @property
    def passes(self) -> int:
        """How often `time` must be called for each batch."""
        return LEAST_SAMPLES if self._is_batched else 1

    def time(self, cases: Sequence[Case], effort: SamplingBudget, number: int = 0) -> None:
        """Warm up `cases`, and take the samples that `effort` allows for pass `number`."""
        if number == 0:
            self.warm_up(effort, cases)
        else:
            self._clear()
            for case in cases:
                self.sample(case, 1)  # its plan is new
        for _ in self.rounds(cases, number, self.passes):
            pass

    def _clear(self) -> None:
        """Make sure that in-place cases reduce zeros, which cannot overflow however often they are repeated."""
        self.buffers.fill(self.target, 0)
        # In a batch, no in-place case follows an out-of-place one, so the test input can stay for the next batch.
        keeps_input = self._is_batched and self._input and not any(case.bad for case in self.cases)
        if not keeps_input:
            self.buffers.fill(self.source, 0)
            self._input = None

    def sample(self, case: Case, iterations: int, warm: bool = False) -> float:
        """Time `iterations` calls of a benchmark case, and return the seconds per call on this rank.

        For a ping-pong, return the one-way time. With `warm`, an untimed call comes first.
        """
        self._poll()
        if is_own_function(case.algorithm):
            if warm:
                self._guarded(case, case.call, None)
            return self._guarded(case, partial(sample, self.comm, case.call, iterations), math.inf)
        with case.chosen():
            seconds = sample(self.comm, case.call, iterations, case.finish, warm)
        self._note_paths(case)
        if case.pair:
            sleeping_barrier(self.comm)  # idle ranks sleep, which frees the cores for the pair
        return seconds / 2 if case.pair else seconds

    def seconds(self, case: Case) -> NDArray[np.float64]:
        """Return the timing samples of a benchmark case, in seconds per call on the slowest rank. Collective."""
        times = np.array(case.times)
        self.comm.Allreduce(MPI.IN_PLACE, times, MPI.MAX)
        return times


def distinct(segments: Sequence[int | None], nbytes: int) -> list[int | None]:
    """Return the segment sizes in `segments` that behave differently on a buffer of `nbytes` bytes.

    0 and all sizes of at least `nbytes` leave the buffer unsplit, so only the first of them is kept.
    """
    found: dict[int | None, int | None] = {}
    for segment in segments:
        found.setdefault(0 if segment is not None and segment >= nbytes else segment, segment)
    return list(found.values())


@contextmanager
def _on_path(path: str) -> Iterator[None]:
    """Make blocking calls take `path` within the block."""
    before = os.environ.get(ENVIRONMENT, "")
    os.environ[ENVIRONMENT] = asked_for(path)
    try:
        yield
    finally:
        os.environ[ENVIRONMENT] = before


def _closed() -> None:
    raise RuntimeError("the benchmark case is closed")


def _start_and_wait(plan: Plan) -> None:
    plan.start()
    plan.wait()


def skip_reason(algorithm: str, point: Point) -> str | None:
    """Return why `algorithm` cannot be measured with the dtype and operation of `point`, or None if it can."""
    collective = COLLECTIVES[point.collective]
    if not collective.reduces:
        return None
    reduction = Reduction(point.op, point.dtype.name)
    if algorithm in OF_NCCL:
        return FAMILIES[NCCL].objection(reduction)
    if not of_library(algorithm):
        return family_of(algorithm.removeprefix(BLOCKING)).objection(reduction)
    if point.op not in MPI_OPS:
        return f"MPI has no {point.op} operation"
    if point.dtype.name not in MPI_DTYPES:
        return f"the sweep does not pass {point.dtype.name} to MPI reductions"
    signature = Signature(point.collective, point.count, point.dtype.name, point.op, LIBRARY)
    if algorithm == collective.nonblocking and why_unsupported_by_mpi(signature):
        return f"plans do not pass {point.op} of {point.dtype.name} to MPI"
    return None
