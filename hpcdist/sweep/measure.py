"""Check and time all algorithms of a collective at one size, dtype and operation.

A benchmark case is one algorithm with one segment size and data path, either in place or out of place. All cases use
the same two buffers. Each case is first checked on fresh inputs and warmed up. The cases are then timed in rounds, with
one sample per case and round, so that drift in machine speed affects all of them equally. An open plan holds scratch
memory, so the cases of a large size go through these steps in batches.

With device buffers, each algorithm is measured on each data path, and the MPI library's time includes the staging
copies that it needs. All times are host wall-clock times from the call until the result is ready.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, Self

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.algorithms import ONE_KERNEL
from hpcdist.collectives import calls
from hpcdist.collectives.arguments import Arguments, validated_for_plan
from hpcdist.collectives.library import LibraryRun
from hpcdist.collectives.library_limits import supports, why_unsupported_by_nccl
from hpcdist.collectives.nccl import group_of
from hpcdist.collectives.plan import Plan
from hpcdist.collectives.signature import Signature
from hpcdist.collectives.tuning.choice import LIBRARY, NCCL
from hpcdist.device import Accelerator
from hpcdist.device.paths import AUTO, AWARE, HOST
from hpcdist.errors import AgreedError
from hpcdist.kernels.allreduce import why_unsupported
from hpcdist.mpi.collective_errors import on_all
from hpcdist.mpi.world import sleeping_barrier
from hpcdist.sweep import pingpong
from hpcdist.sweep.buffers import Buffers, DeviceBuffers, StagedAllreduce
from hpcdist.sweep.collectives import COLLECTIVES, IN_PLACE, NCCL_CALL, OF_NCCL, PINGPONG
from hpcdist.sweep.contents import POISON, Point, ReferenceData
from hpcdist.sweep.library import ForcedAlgorithm, Library
from hpcdist.sweep.paths import ON_HOST, Paths
from hpcdist.sweep.pingpong import Pair, pair_of
from hpcdist.sweep.record import CALL, FIXED, grouped, of_library
from hpcdist.sweep.timing import LONG_CALL, SamplingBudget, collector_paused, sample
from hpcdist.sweep.validation import Expected, Mismatch, bits, expected_result, gather_mismatches, load
from hpcdist.transport.mpi import transport_of
from hpcdist.util.sampling import order

MPI_OPS = {"sum": MPI.SUM, "max": MPI.MAX, "min": MPI.MIN, "prod": MPI.PROD}
MPI_DTYPES = ("float64", "float32", "int64", "int32")


@dataclass
class Case:
    """One benchmark case of a sweep: an algorithm with one segment size and data path, in place or out of place.

    `call` runs the collective once, and must be used inside `with chosen():`, which forces the MPI library's algorithm
    if there is one to force. `plan` is the hpcdist plan, or None for the MPI library. `result` is the slice of the
    buffer that receives the result. `pair` is the two ranks of a ping-pong. `finish` waits for calls that only enqueue
    their work. `reopen` creates the case again, after `close`.
    """

    algorithm: str
    placement: str
    call: Callable[[], object]
    plan: Any = None
    segment_nbytes: int | None = None
    chosen: Callable[[], AbstractContextManager[object]] = nullcontext
    bad: Mismatch | None = None
    samples: int = 0
    iterations: int = 0
    times: list[float] = field(default_factory=list)
    path: str = HOST
    result: slice = field(default_factory=lambda: slice(None))
    pair: Pair | None = None
    finish: Callable[[], object] | None = None
    reopen: Callable[[], Case] | None = None
    is_long: bool = False  # whether a call takes `LONG_CALL` or more

    def close(self) -> None:
        """Release the plan and the memory that the call holds. Collective."""
        if self.plan:
            self.plan.close()
        self.call = _closed

    def open(self) -> None:
        """Make a closed case callable again. Collective."""
        assert self.reopen
        fresh = self.reopen()
        self.call = fresh.call
        self.plan = fresh.plan

    @property
    def in_place(self) -> bool:
        """Whether the result replaces the input."""
        return self.placement == IN_PLACE

    def peer_of(self, rank: int) -> int | None:
        """Return the ping-pong partner of `rank`, or None if `rank` is not in the pair."""
        return sum(self.pair) - rank if self.pair and rank in self.pair else None

    @property
    def kind(self) -> tuple[str, int | None, str]:
        """The key (algorithm, segment size, data path), shared by a benchmark's in-place and out-of-place variants."""
        return self.algorithm, self.segment_nbytes, self.path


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
        topology: Node number of each rank, as passed to the algorithms. Default: the real topology.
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
        topology: Sequence[int] | None = None,
        most_open: int = sys.maxsize,
        poll: Callable[[], object] = lambda: None,
    ):
        self.comm, self.point, self.contents = comm, point, ReferenceData(point, comm.size, seed)
        self.accelerator, self.buffers = accelerator, DeviceBuffers(accelerator) if accelerator else Buffers()
        self.source, self.target = on_all(
            comm, lambda: [self.buffers.empty(point.count, point.dtype) for _ in range(2)]
        )
        self.library, self.topology = library, topology
        self.cases: list[Case] = []
        self._most_open = most_open
        self._poll = poll
        self._is_batched = False
        self._input: Expected | None = None  # the contents of `source`, while it holds the test input
        try:
            for name in algorithms:
                for segment in distinct(self._segments(name, segments), point.nbytes):
                    for path in paths.of(name):
                        for place in placements or COLLECTIVES[point.collective].placements:
                            self._add(partial(self.case, name, place, segment, path))
        except AgreedError:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all benchmark cases."""
        for case in self.cases:
            case.close()
            case.reopen = None  # a reference cycle, which would keep the buffers until the next garbage collection

    def _segments(self, algorithm: str, asked: Sequence[int | None]) -> Sequence[int | None]:
        if self.library and algorithm.startswith(FIXED):
            return self.library.segments(algorithm, asked)
        return (None,) if of_library(algorithm) else asked

    def _add(self, create: Callable[[], Case]) -> None:
        """Add a benchmark case unless it is a duplicate, as when the data path "auto" equals another requested path."""
        if len(self.cases) >= self._most_open:
            self._is_batched = True
            for earlier in self.cases:
                earlier.close()
        case = create()
        case.reopen = create
        is_duplicate = case.plan and any((case.kind, case.placement) == (old.kind, old.placement) for old in self.cases)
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

    def case(self, algorithm: str, placement: str, segment_nbytes: int | None, path: str = AUTO) -> Case:
        """Create a benchmark case that runs `algorithm` on this object's buffers.

        `placement` is "in_place" or "out_of_place". Append the case to `cases` to have it checked, timed and closed.
        """
        given, result = self._arguments(placement), self.contents.result(self.comm.rank)
        if algorithm == COLLECTIVES[self.point.collective].nonblocking:
            call = validated_for_plan(given, transport_of(self.comm))
            return Case(algorithm, placement, LibraryRun(self.comm, call), result=result)
        if algorithm == NCCL_CALL:
            return self._nccl_case(given.buffer, placement, path)
        if of_library(algorithm) and algorithm != NCCL:
            return self._library_case(algorithm, placement, segment_nbytes, path)
        plan = calls.plan(
            self.comm,
            given.buffer,
            given.out,
            algorithm=algorithm,
            op=given.op,
            segment_nbytes=segment_nbytes,
            topology=self.topology,
            path=path,
            collective=self.point.collective,
        )
        run = partial(_start_and_wait, plan) if algorithm == ONE_KERNEL else plan  # calling it would not wait
        segment = None if algorithm == NCCL else plan.segment_nbytes
        return Case(algorithm, placement, run, plan, segment, path=plan.path, result=result)

    def _nccl_case(self, buffer: Any, placement: str, path: str) -> Case:
        """Return ncclAllReduce as nccl-tests times it: a sample enqueues all of its calls, and then waits once."""
        assert self.accelerator
        stream = self.accelerator.current()
        enqueue = group_of(transport_of(self.comm), self.accelerator).enqueue
        call = partial(enqueue, self.point.op, buffer, self.target, stream)
        return Case(NCCL_CALL, placement, call, path=path, finish=lambda: stream.record().wait())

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
        if self.point.collective == PINGPONG:
            pair = pair_of(algorithm)
            return Case(
                algorithm, placement, pingpong.call(self.comm, pair, bits(self.source), bits(self.target)), pair=pair
            )
        forced = ForcedAlgorithm(self.comm)
        if self.library and not algorithm.startswith(CALL):
            forced = self.library.forced(algorithm, segment_nbytes)
        case = Case(algorithm, placement, self._library_call(forced.comm, placement, path))
        case.segment_nbytes, case.chosen = forced.segment_nbytes, forced.chosen
        case.path = path if self.accelerator else HOST
        is_at_start = self.point.collective == "reduce_scatter"  # where MPI_IN_PLACE puts the result
        case.result = self.contents.result(0 if is_at_start else self.comm.rank)
        return case

    def _library_call(self, comm: MPI.Intracomm, placement: str, path: str) -> Callable[[], object]:
        """Return a function that runs the MPI library's own version of the collective on the benchmark buffers."""
        in_place, contents, target = placement == IN_PLACE, self.contents, self.target
        match self.point.collective:
            case "allreduce":
                return self._allreduce(comm, in_place, path)
            case "reduce_scatter":
                given, taken = (MPI.IN_PLACE, target) if in_place else (self.source, target[contents.part(0)])
                return partial(comm.Reduce_scatter_block, given, taken, MPI_OPS[self.point.op])
            case "allgather":
                own = MPI.IN_PLACE if in_place else bits(self.source[contents.part(self.comm.rank)])
                return partial(comm.Allgather, own, bits(target))
            case "bcast":
                return partial(comm.Bcast, bits(target))
            case "reduce" if comm.rank:
                return partial(comm.Reduce, target if in_place else self.source, None, MPI_OPS[self.point.op])
            case "reduce":
                return partial(comm.Reduce, MPI.IN_PLACE if in_place else self.source, target, MPI_OPS[self.point.op])
            case "gather":
                return partial(comm.Gather, bits(self.source[contents.part(comm.rank)]), bits(target))
            case "scatter":
                return partial(comm.Scatter, bits(self.source), bits(target[contents.part(comm.rank)]))
            case _:
                return partial(comm.Alltoall, bits(self.source), bits(target))

    def _allreduce(self, comm: MPI.Intracomm, in_place: bool, path: str) -> Callable[[], object]:
        """Return a function that runs `MPI_Allreduce`, with any staging or synchronization for device buffers."""
        accelerator, target, op = self.accelerator, self.target, MPI_OPS[self.point.op]
        if accelerator and path != AWARE:
            return StagedAllreduce(comm, accelerator, target if in_place else self.source, target, op, self.point.dtype)
        source: Any = MPI.IN_PLACE if in_place else self.source

        def call() -> None:
            if accelerator:  # MPI does not wait for the device work that produces its input
                accelerator.current().record().wait()
            comm.Allreduce(source, target, op)

        return call

    # --- correctness ---

    def check(self, cases: Sequence[Case] | None = None) -> None:
        """Run each of `cases`, by default all, once on the test input, and record wrong elements in its `bad`."""
        for case in self.cases if cases is None else cases:
            self._poll()
            case.bad = gather_mismatches(self.comm, self._mismatch(case))
            if case.bad:
                self._input = None  # the case may have overwritten it

    def _mismatch(self, case: Case) -> Mismatch | None:
        rank = self.comm.rank
        if self._input is None:
            self._input = load(self.buffers, self.source, self.contents.before(rank))
        if case.in_place:
            self.buffers.copy(self.target, self.source)
        else:
            self.buffers.fill(self.target, POISON)
        with case.chosen():
            sample(self.comm, case.call, 1, case.finish)
        peer = case.peer_of(rank)
        expected = self._result if peer is None else Expected.of(self.contents.before(peer))
        mismatch = expected.mismatch(self.buffers, self.target[case.result], rank, "result")
        if mismatch or case.in_place:
            return mismatch
        return self._input.mismatch(self.buffers, self.source, rank, "untouched input")

    @cached_property
    def _result(self) -> Expected:
        return expected_result(self.comm, self.contents)

    # --- timing ---

    def warm_up(self, effort: SamplingBudget, cases: Sequence[Case] | None = None) -> None:
        """Warm up `cases`, by default all, and choose how many samples and calls per sample fit the budget `effort`."""
        self._clear()
        for case in self.cases if cases is None else cases:
            seconds = [self.sample(case, 1) for _ in range(effort.warmup)]
            operation = self.comm.allreduce(min(seconds), MPI.MAX)
            case.samples, case.iterations = effort.divide(operation)
            case.is_long = operation >= LONG_CALL

    def rounds(self, cases: Sequence[Case] | None = None, times: int = 1) -> Iterator[int]:
        """Time the benchmark cases in rounds of one sample per case, and yield the round number after each round.

        Args:
            cases: Cases to time. Default: all.
            times: Multiplier for each case's number of samples.
        """
        cases = self.cases if cases is None else cases
        self._clear()
        for number in range(times * max((case.samples for case in cases), default=0)):
            with collector_paused():
                for case in order(cases, number):
                    if number < times * case.samples:
                        case.times.append(self.sample(case, case.iterations, warm=not case.is_long))
            yield number

    def time(self, cases: Sequence[Case], effort: SamplingBudget, times: int = 1) -> None:
        """Warm up `cases`, and take `times` the samples that `effort` allows."""
        self.warm_up(effort, cases)
        for _ in self.rounds(cases, times):
            pass

    def leaders(self, within: float) -> list[Case]:
        """Return the hpcdist benchmark cases that take at most `within` times as long as the fastest. Collective.

        If an algorithm qualifies either in place or out of place, both variants are returned. Algorithms that produced
        a wrong result are excluded.
        """
        wrong = {case.algorithm for case in self.cases if case.bad}
        planned = [case for case in self.cases if case.plan and case.algorithm not in wrong]
        medians = [float(np.median(self.seconds(case))) for case in planned]
        fastest: dict[tuple[str, str], float] = {}
        for case, median in zip(planned, medians, strict=True):
            against = case.placement, case.path
            fastest[against] = min(median, fastest.get(against, math.inf))
        ahead = {
            case.kind
            for case, median in zip(planned, medians, strict=True)
            if median <= within * fastest[case.placement, case.path]
        }
        return [case for case in planned if case.kind in ahead]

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
        with case.chosen():
            seconds = sample(self.comm, case.call, iterations, case.finish, warm)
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


def _closed() -> None:
    raise RuntimeError("the benchmark case is closed")


def _start_and_wait(plan: Plan) -> None:
    plan.start()
    plan.wait()


def skip_reason(algorithm: str, point: Point) -> str | None:
    """Return why `algorithm` cannot be measured with the dtype and operation of `point`, or None if it can."""
    if algorithm == ONE_KERNEL:
        return why_unsupported(point.op, point.dtype.name, 1)
    if algorithm in OF_NCCL:
        signature = Signature(point.collective, point.count, point.dtype.name, point.op, NCCL, memory="cuda")
        return why_unsupported_by_nccl(signature)
    if not (of_library(algorithm) and COLLECTIVES[point.collective].reduces):
        return None
    if point.op not in MPI_OPS:
        return f"MPI has no {point.op} operation"
    if point.dtype.name not in MPI_DTYPES:
        return f"the sweep does not pass {point.dtype.name} to MPI reductions"
    signature = Signature(point.collective, point.count, point.dtype.name, point.op, LIBRARY)
    if algorithm == COLLECTIVES[point.collective].nonblocking and not supports(signature):
        return f"plans do not pass {point.op} of {point.dtype.name} to MPI"
    return None
