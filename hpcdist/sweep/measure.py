"""Check and time all algorithms of a collective for one size, type and operation.

All cases of a point work on the same two buffers. First each one is warmed up and checked on fresh numbers;
then they are timed in rounds, one sample of each case per round, so that a drift of the machine hits all
alike.

Buffers lie in host memory or in that of a device. There the cases are algorithms on paths, and the MPI library's
all-reduce stands beside them with the copies that it needs; all times are those of the host's clock, from the call
until the result is there.

A sample is, after a barrier, a number of operations back to back ("pipelined", as in nccl-tests) or a
single one ("barrier", as in the OSU benchmarks). Its time is that of the slowest rank, per operation.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from time import perf_counter
from typing import Any, Self

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.collectives import calls
from hpcdist.device import Accelerator
from hpcdist.device.paths import AUTO, AWARE, HOST
from hpcdist.errors import AgreedError
from hpcdist.mpi.collective_errors import on_all
from hpcdist.mpi.world import sleeping_barrier
from hpcdist.simulate.cost import Model
from hpcdist.sweep import pingpong
from hpcdist.sweep.buffers import Buffers, OnDevice, Staged
from hpcdist.sweep.collectives import COLLECTIVES, IN_PLACE, PINGPONG
from hpcdist.sweep.contents import POISON, Contents, Point
from hpcdist.sweep.library import Forced, Library
from hpcdist.sweep.paths import ON_HOST, Paths
from hpcdist.sweep.pingpong import Pair, pair_of
from hpcdist.sweep.record import CALL, FIXED, of_library
from hpcdist.util.sampling import order

MPI_OPS = {"sum": MPI.SUM, "max": MPI.MAX, "min": MPI.MIN, "prod": MPI.PROD}
MPI_DTYPES = ("float64", "float32", "int64", "int32")
LEAST_SAMPLES = 3
MESSAGES = 2  # in whose time the bytes of a buffer pass a link: from there on it does not save up what it sends
BURSTS = 8  # that a link could let through in the time of a sample, of which one may be left from before


@dataclass(frozen=True)
class Effort:
    """How much to measure: at most `samples` of `iterations` operations, in about `seconds` per case.

    Samples of operations back to back last `least` seconds, however many operations that takes, and are fewer then: a
    link that lets a burst through would hide what a short one costs.
    """

    timing: str = "pipelined"
    samples: int = 20
    iterations: int = 20
    seconds: float = 0.1
    warmup: int = 3
    least: float = 0.0

    @property
    def fewest(self) -> int:
        """Calls that are made however long they take: to warm up, to check, and as samples."""
        return self.warmup + 1 + min(self.samples, LEAST_SAMPLES)

    def divide(self, operation: float) -> tuple[int, int]:
        """(samples, iterations) for an operation that takes so many seconds."""
        most = self.samples * self.iterations
        number = min(most, max(LEAST_SAMPLES, int(self.seconds / operation)))
        if self.timing == "barrier":
            return number, 1
        samples = min(self.samples, number)
        iterations = max(number // samples, math.ceil(self.least / operation))
        return max(1, min(samples, max(LEAST_SAMPLES, number // iterations))), iterations

    def beyond_bursts(self, nbytes: int, model: Model) -> Effort:
        """The same, but, where bytes cost twice what messages do, in samples so long that bursts do not hide it.

        Below, links save up as much between messages as these use, and a long sample flatters who sends many: ranks
        that share cores take hundreds of calls to fall into step.
        """
        beyond = nbytes * model.beta > MESSAGES * model.alpha
        return replace(self, least=BURSTS * model.burst * model.beta * beyond)


@dataclass(frozen=True)
class Bad:
    """The first wrong element that a rank saw, and how many there are on all ranks."""

    wrong: int
    rank: int
    what: str
    index: int
    got: Any
    want: Any

    def __str__(self) -> str:
        return (
            f"{self.wrong} wrong elements, the first on rank {self.rank}: "
            f"{self.what}[{self.index}] is {self.got} and should be {self.want}"
        )


@dataclass
class Case:
    """One algorithm in one placement on one path at one point, ready to be called.

    `plan` is None for the MPI library, and `chosen` makes a context in which a call is that algorithm of it. The result
    ends up in the part `result` of the buffer. A `pair` of ranks sends messages there and back, while others sleep.
    """

    algorithm: str
    placement: str
    call: Callable[[], object]
    plan: Any = None
    segment_nbytes: int | None = None
    chosen: Callable[[], AbstractContextManager[object]] = nullcontext
    bad: Bad | None = None
    samples: int = 0
    iterations: int = 0
    times: list[float] = field(default_factory=list)
    path: str = HOST
    result: slice = field(default_factory=lambda: slice(None))
    pair: Pair | None = None

    @property
    def in_place(self) -> bool:
        """Whether the result replaces the input."""
        return self.placement == IN_PLACE

    def peer_of(self, rank: int) -> int | None:
        """The other one of a pair; None for who is not of it."""
        return sum(self.pair) - rank if self.pair and rank in self.pair else None

    @property
    def kind(self) -> tuple[str, int | None, str]:
        """What it has in common with the same in another placement."""
        return self.algorithm, self.segment_nbytes, self.path


class Bench:
    """The buffers of one point and the cases on them; a context that closes their plans. All is collective.

    Args:
        comm: the communicator.
        point: size, type and operation.
        algorithms: names, our own, that of the MPI library's call and those of `library`.
        segments: bytes of a segment, passed on to the plans; one case for each that makes a difference.
        seed: of the numbers to check with.
        placements: those to measure; None for all that the collective has.
        library: the MPI library's own algorithms.
        accelerator: the device in whose memory the buffers are to lie; None for host memory.
        paths: over which they travel; one case for each path that a plan really takes.
        topology: The node of each rank, as told to the algorithms; None for the real one.

    Raises:
        AgreedError: on all ranks, if one has no room for its buffers.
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
    ):
        self.comm, self.point, self.contents = comm, point, Contents(point, comm.size, seed)
        self.accelerator, self.buffers = accelerator, OnDevice(accelerator) if accelerator else Buffers()
        self.source, self.target = on_all(
            comm, lambda: [self.buffers.empty(point.count, point.dtype) for _ in range(2)]
        )
        self.library, self.topology = library, topology
        self.cases: list[Case] = []
        try:
            for name in algorithms:
                for segment in distinct(self._segments(name, segments), point.nbytes):
                    for path in paths.of(name):
                        for place in placements or COLLECTIVES[point.collective].placements:
                            self._add(self.case(name, place, segment, path))
        except AgreedError:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the plans."""
        for case in self.cases:
            if case.plan:
                case.plan.close()

    def _segments(self, algorithm: str, asked: Sequence[int | None]) -> Sequence[int | None]:
        if self.library and algorithm.startswith(FIXED):
            return self.library.segments(algorithm, asked)
        return (None,) if of_library(algorithm) else asked

    def _add(self, case: Case) -> None:
        """Keep a case, unless it is one that is there already: "auto" took a path that was asked for by name."""
        keys = [(each.algorithm, each.segment_nbytes, each.path, each.placement) for each in (*self.cases, case)]
        if case.plan and keys.count(keys[-1]) > 1:
            case.plan.close()
        else:
            self.cases.append(case)

    def case(self, algorithm: str, placement: str, segment_nbytes: int | None, path: str = AUTO) -> Case:
        """A case on the buffers of this bench; who adds it to `cases` has it checked, timed and closed."""
        in_place, reduces = placement == IN_PLACE, COLLECTIVES[self.point.collective].reduces
        if of_library(algorithm):
            return self._library_case(algorithm, placement, segment_nbytes, path)
        buffer, out = (self.target, None) if in_place else (self.source, self.target)
        plan = calls.plan(
            self.comm,
            buffer,
            out,
            algorithm=algorithm,
            op=self.point.op if reduces else "sum",
            segment_nbytes=segment_nbytes,
            topology=self.topology,
            path=path,
            collective=self.point.collective,
        )
        result = self.contents.part(self.comm.rank) if self.point.collective == "reduce_scatter" else slice(None)
        return Case(algorithm, placement, plan, plan, plan.segment_nbytes, path=plan.path, result=result)

    def _library_case(self, algorithm: str, placement: str, segment_nbytes: int | None, path: str) -> Case:
        if self.point.collective == PINGPONG:
            pair = pair_of(algorithm)
            return Case(algorithm, placement, pingpong.call(self.comm, pair, self.source, self.target), pair=pair)
        forced = Forced(self.comm)
        if self.library and not algorithm.startswith(CALL):
            forced = self.library.forced(algorithm, segment_nbytes)
        case = Case(algorithm, placement, self._library_call(forced.comm, placement, path))
        case.segment_nbytes, case.chosen = forced.segment_nbytes, forced.chosen
        case.path = path if self.accelerator else HOST
        if self.point.collective == "reduce_scatter":
            case.result = self.contents.part(0)
        return case

    def _library_call(self, comm: MPI.Intracomm, placement: str, path: str) -> Callable[[], object]:
        """The MPI library's call on the buffers; where nothing is reduced, of whatever bits."""
        in_place, contents, target = placement == IN_PLACE, self.contents, self.target
        match self.point.collective:
            case "allreduce":
                return self._allreduce(comm, in_place, path)
            case "reduce_scatter":
                given, taken = (MPI.IN_PLACE, target) if in_place else (self.source, target[contents.part(0)])
                return partial(comm.Reduce_scatter_block, given, taken, MPI_OPS[self.point.op])
            case "allgather":
                own = MPI.IN_PLACE if in_place else _bits(self.source[contents.part(self.comm.rank)])
                return partial(comm.Allgather, own, _bits(target))
            case "bcast":
                return partial(comm.Bcast, _bits(target))
            case _:
                return partial(comm.Alltoall, _bits(self.source), _bits(target))

    def _allreduce(self, comm: MPI.Intracomm, in_place: bool, path: str) -> Callable[[], object]:
        """The MPI library's; of a device's buffers with what must come before and after."""
        accelerator, target, op = self.accelerator, self.target, MPI_OPS[self.point.op]
        if accelerator and path != AWARE:
            return Staged(comm, accelerator, target if in_place else self.source, target, op, self.point.dtype)
        source: Any = MPI.IN_PLACE if in_place else self.source

        def call() -> None:
            if accelerator:  # MPI does not wait for the work that makes what it is handed
                accelerator.current().record().wait()
            comm.Allreduce(source, target, op)

        return call

    # --- right? ---

    def check(self) -> None:
        """Run every case once on fresh numbers and note the wrong elements."""
        own, want = self.contents.before(self.comm.rank), self.contents.after(self.comm.rank)
        kept = self.buffers.put(own)
        for case in self.cases:
            self.buffers.copy(self.source, kept)
            self.buffers.copy(self.target, kept)
            if not case.in_place:
                self.buffers.fill(self.target, POISON)
            with case.chosen():
                case.call()
            peer = case.peer_of(self.comm.rank)
            told = want if peer is None else self.contents.before(peer)
            found = self._compare("result", self.target[case.result], told)
            if not (found or case.in_place):
                found = self._compare("untouched input", self.source, own)
            case.bad = summed(self.comm, found)

    def _compare(self, what: str, buffer: Any, want: NDArray) -> Bad | None:
        """The elements of this rank that differ in any bit; so all ranks have the same bits where none does."""
        got = self.buffers.get(buffer, self.point.dtype)
        at = np.flatnonzero(_bits(got) != _bits(want))
        if not at.size:
            return None
        return Bad(at.size, self.comm.rank, what, at[0].item(), got[at[0]], want[at[0]])

    # --- how fast? ---

    def warm_up(self, effort: Effort) -> None:
        """Call every case a few times on zeros, and share out the effort by the fastest of the calls."""
        self._clear()
        for case in self.cases:
            seconds = [self.sample(case, 1) for _ in range(effort.warmup)]
            case.samples, case.iterations = effort.divide(self.comm.allreduce(min(seconds), MPI.MAX))

    def rounds(self, cases: Sequence[Case] | None = None, times: int = 1) -> Iterator[int]:
        """Time cases, or else all, in turn, on zeros, which never overflow; yields after each round.

        Args:
            cases: which.
            times: how often the effort that was made out for each.
        """
        cases = self.cases if cases is None else cases
        self._clear()
        for number in range(times * max((case.samples for case in cases), default=0)):
            with collector_paused():
                for case in order(cases, number):
                    if number < times * case.samples:
                        case.times.append(self.sample(case, case.iterations))
            yield number

    def leaders(self, within: float) -> list[Case]:
        """Of our algorithms that were never wrong, those at most so many times as slow as the fastest in any placement.

        Collective.

        Returns: their cases, in all placements.
        """
        wrong = {case.algorithm for case in self.cases if case.bad}
        ours = [case for case in self.cases if not of_library(case.algorithm) and case.algorithm not in wrong]
        medians = [float(np.median(self.seconds(case))) for case in ours]
        fastest: dict[tuple[str, str], float] = {}
        for case, median in zip(ours, medians, strict=True):
            against = case.placement, case.path
            fastest[against] = min(median, fastest.get(against, math.inf))
        ahead = {
            case.kind
            for case, median in zip(ours, medians, strict=True)
            if median <= within * fastest[case.placement, case.path]
        }
        return [case for case in ours if case.kind in ahead]

    def _clear(self) -> None:
        self.buffers.fill(self.source, 0)
        self.buffers.fill(self.target, 0)

    def sample(self, case: Case, iterations: int) -> float:
        """One sample of a case: seconds per operation on this rank, of a pair's messages one way."""
        with case.chosen():
            seconds = sample(self.comm, case.call, iterations)
        if case.pair:
            sleeping_barrier(self.comm)  # who has no part in it leaves them the cores
        return seconds / 2 if case.pair else seconds

    def seconds(self, case: Case) -> NDArray[np.float64]:
        """The samples of a case, per operation, each the maximum over ranks."""
        times = np.array(case.times)
        self.comm.Allreduce(MPI.IN_PLACE, times, MPI.MAX)
        return times


def _bits(array: NDArray) -> NDArray:
    return array.view(f"u{array.itemsize}")


def distinct(segments: Sequence[int | None], nbytes: int) -> list[int | None]:
    """The segments that differ for a buffer of `nbytes`: those that cut nothing, or 0, are all alike."""
    found: dict[int | None, int | None] = {}
    for segment in segments:
        found.setdefault(0 if segment is not None and segment >= nbytes else segment, segment)
    return list(found.values())


def sample(comm: MPI.Intracomm, call: Callable[[], object], iterations: int) -> float:
    """Seconds per call on this rank, for calls back to back after a barrier."""
    comm.Barrier()
    start = perf_counter()
    for _ in range(iterations):
        call()
    return (perf_counter() - start) / iterations


@contextmanager
def collector_paused() -> Iterator[None]:
    """Keep Python's garbage collector out of the samples."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()


def summed(comm: MPI.Intracomm, bad: Bad | None) -> Bad | None:
    """The wrong elements of all ranks, with the first of the lowest rank as the example; collective."""
    found = [each for each in comm.allgather(bad) if each]
    return replace(found[0], wrong=sum(each.wrong for each in found)) if found else None


def refused(algorithm: str, point: Point) -> str | None:
    """Why this algorithm cannot be measured at this point, or None if it can."""
    if not (of_library(algorithm) and COLLECTIVES[point.collective].reduces):
        return None
    if point.op not in MPI_OPS:
        return f"the operation is {point.op}: MPI has none of that name"
    if point.dtype.name not in MPI_DTYPES:
        return f"the type is {point.dtype.name}: no 16-bit type is handed to an MPI reduction"
    return None
