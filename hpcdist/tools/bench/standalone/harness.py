"""Verify all-reduce implementations and time them in alternation, at one buffer size. Depends only on NumPy."""

from __future__ import annotations

import gc
import json
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import cycle
from types import SimpleNamespace
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

TILE = 65521  # elements per tile; prime, so that a misplaced chunk fails verification
SMALL, LARGEST = -100, 127  # base-2 exponents: the scale of the timed values, and the float32 maximum
SUM_BITS = 24  # float32 represents integers of up to 24 bits exactly
PATTERNS = SAME, IN_TURN, TEMPORARY, CHANGING = "same array", "arrays in turn", "temporary", "changing count"
ARRAYS_IN_TURN, COUNTS = 40, 200


class InputData(NamedTuple):
    """One rank's test data for one dtype, as tiles that are repeated to fill a buffer.

    Attributes:
        own: This rank's integer values, used for verification.
        sum: Element-wise sum of all ranks' `own` values.
        small: Values used for timing, scaled so that they are nonzero and do not overflow.
        calls: Number of consecutive in-place all-reduces that `small` allows without overflow.
    """

    own: NDArray
    sum: NDArray
    small: NDArray
    calls: int


def float32s(rank: int, size: int, bits: int = SUM_BITS) -> InputData:
    """Return the float32 test data of `rank` in a job of `size` ranks, with sums of at most `bits` bits."""
    every = [np.random.default_rng(each).integers(1, max(2, (1 << bits) // size), TILE) for each in range(size)]
    own, total = (numbers.astype(np.float32) for numbers in (every[rank], np.sum(every, axis=0)))
    return InputData(own, total, np.ldexp(own, SMALL), sums_in_place(size, LARGEST - SMALL - bits))


def sums_in_place(size: int, powers: int) -> int:
    """Return how many in-place all-reduces on `size` ranks grow the values by at most a factor of 2**powers."""
    return int(powers / math.log2(size)) if size > 1 else 1 << 20


def fill(buffer: NDArray, tile: NDArray) -> None:
    """Fill `buffer` with repeated copies of `tile`."""
    whole = buffer.size // tile.size * tile.size
    buffer[:whole].reshape(-1, tile.size)[:] = tile
    buffer[whole:] = tile[: buffer.size - whole]


def wrong(buffer: NDArray, tile: NDArray) -> int:
    """Count the elements of `buffer` that differ from repeated copies of `tile`."""
    whole = buffer.size // tile.size * tile.size
    head = np.count_nonzero(buffer[:whole].reshape(-1, tile.size) != tile)
    return int(head + np.count_nonzero(buffer[whole:] != tile[: buffer.size - whole]))


class Ranks(Protocol):
    """The communication operations that the timing code needs. All of them are collective."""

    @property
    def barrier(self) -> Callable[[], object]:
        """A function that blocks until all ranks have called it."""

    @property
    def gather(self) -> Callable[[Any], list[Any]]:
        """A function that all-gathers a Python object and returns the values in rank order."""

    @property
    def exchange(self) -> Callable[[int], None]:
        """A function that sends a given number of bytes to the next rank and receives as many from the previous."""


class MpiRanks:
    """Provides the barrier, all-gather and ring exchange that the timing code needs, on an mpi4py communicator.

    The optional function `exchange` replaces the MPI ring exchange, for example with raw TCP.
    """

    def __init__(self, comm: Any, exchange: Callable[[int], None] | None = None) -> None:
        self.comm, self.barrier, self.gather = comm, comm.Barrier, comm.allgather
        self.exchange = exchange or self._exchange

    def _exchange(self, nbytes: int) -> None:
        right, left = ((self.comm.rank + step) % self.comm.size for step in (1, -1))
        self.comm.Sendrecv(np.ones(nbytes, np.uint8), right, recvbuf=np.empty(nbytes, np.uint8), source=left)


class Cores:
    """Context manager that measures CPU load: it sums the machine's total and idle CPU ticks over all `with` blocks."""

    def __init__(self) -> None:
        self.total = self.waiting = 0

    def __enter__(self) -> None:
        self.before = self._ticks()

    def __exit__(self, *exception: object) -> None:
        spent = [after - before for after, before in zip(self._ticks(), self.before, strict=True)]
        self.total += sum(spent)
        self.waiting += spent[3] + spent[4]  # idle and iowait

    @staticmethod
    def _ticks() -> list[int]:
        with open("/proc/stat") as file:
            return [int(word) for word in file.readline().split()[1:9]]  # these already include the guest fields


@dataclass
class Case:
    """One operation to time, with its input buffer, its result buffer and its timing samples.

    The buffers are None for the raw TCP baseline, which reduces no data.
    """

    name: str
    call: Callable[..., object]
    numbers: InputData
    buffer: NDArray | None = None
    result: NDArray | None = None
    copies: bool = False  # the expected result is a copy of the input, not the sum
    plan: Any = None
    arguments: tuple[Any, ...] = ()  # of `call`
    loops: bool = False  # `call` takes a number of iterations, and runs the timed loop itself
    verify: Callable[[], int] | None = None  # replaces the check of a sum: runs the call, counts incorrect elements
    wrong: int = 0
    seconds: float = 0.0  # duration of the verification call
    times: list[float] = field(default_factory=list)
    idle: list[float] = field(default_factory=list)  # seconds between draining the links and each sample
    cores: Cores = field(default_factory=Cores)


class CallPatterns:
    """Builds the cases that call an in-place all-reduce in the ways that programs do. All cases share their arrays."""

    def __init__(self, count: int, numbers: InputData) -> None:
        self._count, self._numbers = count, numbers
        self._long = np.full(count + COUNTS, 0, np.float32)
        arrays = ARRAYS_IN_TURN if count < 1 << 20 else ARRAYS_IN_TURN // 4
        self._arrays = [self._long[:count], *(np.full(count, 0, np.float32) for _ in range(arrays - 1))]

    @property
    def array(self) -> NDArray:
        """The array of the pattern `SAME`."""
        return self._arrays[0]

    def case(self, name: str, pattern: str, allreduce: Callable[[NDArray], object]) -> Case:
        """Return a case for one of `PATTERNS`. Its first call, which is the verified one, reduces the case's buffer."""
        first, long = self.array, self._long
        arrays, counts = cycle(self._arrays), cycle(range(self._count, self._count + COUNTS))

        def temporary() -> None:
            case.result = first * 1
            allreduce(case.result)

        calls: dict[str, Callable[[], object]] = {
            SAME: lambda: allreduce(first),
            IN_TURN: lambda: allreduce(next(arrays)),
            TEMPORARY: temporary,
            CHANGING: lambda: allreduce(long[: next(counts)]),
        }
        case = Case(name, calls[pattern], self._numbers, first, first)
        return case


class InterleavedCases:
    """Verifies several operations ("cases") at one buffer size, and times them in alternation.

    All methods are collective.

    Args:
        ranks: Communication operations over all ranks.
        nbytes: Buffer size in bytes.
        task: Sampling settings; see `allreduce.task.Task`.
    """

    def __init__(self, ranks: Ranks, nbytes: int, task: Any) -> None:
        self.ranks, self.nbytes, self.task = ranks, nbytes, task
        self.cases: list[Case] = []
        self.began, self.iterations = time.monotonic(), 1

    def check(self) -> None:
        """Verify each operation: run it once on inputs with a known exact sum, and count incorrect elements."""
        for case in self.cases:
            if case.buffer is not None:
                fill(case.buffer, case.numbers.own)
            if case.result is not None and case.result is not case.buffer:
                case.result.fill(0)
            case.seconds = self.sample(case, 1)
            found = case.verify() if case.verify else 0
            if case.result is not None:
                found = wrong(case.result, case.numbers.own if case.copies else case.numbers.sum)
            case.wrong = sum(self.ranks.gather(found))

    def measure(self) -> int:
        """Time all operations in alternation, and return the number of samples taken of each."""
        samples = self._calibrate()
        for number in range(self.task.turn, self.task.turn + samples):
            with collector_paused():
                for case in order(self.cases, number):
                    self._sample(case)
        for case in self.cases:
            case.times = self.largest(case.times)
        return samples

    def _calibrate(self) -> int:
        """Warm up, choose the number of calls per sample, and return how many samples fit the time budget.

        All operations get the same number of calls per sample. Otherwise the cost of the barrier before a sample would
        weigh differently on each, and bias their time ratios.
        """
        task, numbers, counts = self.task, [], []
        for case in self.cases:
            self._fill(case)
            warm = [self.sample(case, 1) for _ in range(task.warmup)]
            (seconds,) = self.largest([max(min(warm, default=case.seconds), 1e-7)])
            fitting = int(task.seconds / seconds)
            numbers.append(min(task.most, max(1, fitting)))
            counts.append(max(1, min(task.iterations, case.numbers.calls, fitting // numbers[-1])))
        self.iterations = min(counts)
        return max(task.least, min(numbers))

    def _sample(self, case: Case) -> None:
        """Take one timing sample of the operation `case`.

        On one machine, an untimed call comes first. Without it, cases that share their buffers would find them in the
        cache, and a case with buffers of its own would not. On virtual hosts, the links' rate limiters (token buckets)
        are drained first, so that no burst is possible.
        """
        self._fill(case)
        if self.task.link is None:
            self.sample(case, 1)
            self._fill(case)
            case.times.append(self.sample(case, self.iterations))
            return
        self.drain()
        emptied = time.perf_counter()
        with case.cores:
            seconds = self.sample(case, self.iterations)
            case.idle.append(time.perf_counter() - seconds * self.iterations - emptied)
        case.times.append(seconds)

    def sample(self, case: Case, iterations: int) -> float:
        """Return this rank's seconds per call for `iterations` back-to-back calls after a barrier."""
        call, arguments = case.call, case.arguments
        self.ranks.barrier()
        began = time.perf_counter()
        if case.loops:
            call(iterations)
        else:
            for _ in range(iterations):
                call(*arguments)
        return (time.perf_counter() - began) / iterations

    def _fill(self, case: Case) -> None:
        if case.buffer is not None:
            fill(case.buffer, case.numbers.small)

    def drain(self) -> None:
        """Empty the rate limiters (token buckets) of all virtual links, so that the next sample cannot burst.

        The ranks first wait until every bucket is full, so that all become empty at the same time.
        """
        link = self.task.link
        self.ranks.barrier()  # all ranks have finished the previous sample
        time.sleep(link.bucket * 8 / link.rate)
        self.ranks.barrier()
        self.ranks.exchange(2 * link.bucket)

    def refill(self, idle: list[float]) -> float:
        """Return the bytes that a link's rate limiter (token bucket) regains between being drained and a sample.

        `idle` holds the length of that gap on this rank, in seconds, for each sample. The calculation takes the longest
        gap over ranks, then the median over samples.
        """
        link = self.task.link
        return min(float(np.median(self.largest(idle))) * link.rate / 8, link.bucket)

    def largest(self, values: list[float]) -> list[float]:
        """Return the element-wise maximum of `values` over all ranks."""
        return np.max(self.ranks.gather(values), axis=0).tolist()

    def found(self, samples: int, **more: Any) -> dict[str, Any]:
        """Return the results for this size as a JSON-compatible dict, with the extra entries in `more`."""
        on_links = [case for case in self.cases if self.task.link]
        return {
            "nbytes": self.nbytes,
            "samples": samples,
            "times": {case.name: case.times for case in self.cases},
            "wrong": {case.name: case.wrong for case in self.cases},
            "cores": {c.name: 1 - c.cores.waiting / c.cores.total for c in on_links if c.cores.total},
            "refill": {case.name: self.refill(case.idle) for case in on_links},
            "predicted": {},
            "chosen": "",
            **more,
            "seconds": time.monotonic() - self.began,
        }


def order(items: list[Any], number: int) -> list[Any]:
    """Return `items` in the order for benchmark round `number`: rotated every two rounds, and reversed in odd rounds.

    This duplicates `hpcdist.util.sampling.order`, because this module must run without hpcdist.
    """
    first = number // 2 % len(items)
    rotated = items[first:] + items[:first]
    return rotated[::-1] if number % 2 else rotated


@contextmanager
def collector_paused() -> Iterator[None]:
    """Disable Python's garbage collector within the context, so that it does not disturb samples."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()


def task_of(path: str) -> Any:
    """Load the JSON file that describes a benchmark job, as an object with one attribute per setting."""
    with open(path) as file:
        return json.load(file, object_hook=lambda fields: SimpleNamespace(**fields))


def write(task: Any, rank: int, found: Iterable[dict[str, Any]]) -> None:
    """Save a benchmark job's results as they arrive: `found` yields one result per buffer size.

    After each result, rank 0 atomically rewrites the JSON file `task.out`.
    """
    rows: list[dict[str, Any]] = []
    for each in found:
        rows.append(each)
        if rank == 0:
            with open(f"{task.out}.new", "w") as file:
                json.dump({"machine": {}, "rows": rows, "missing": []}, file)
            os.replace(f"{task.out}.new", task.out)
