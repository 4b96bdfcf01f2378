"""The timer of sweeps and benchmarks: take samples of a collective call, and divide a time budget among them.

A sample starts with a barrier. It is a batch of back-to-back operations ("pipelined", as in nccl-tests) or a single
operation ("barrier", as in the OSU benchmarks). Its value is the time per operation on the slowest rank.
Where cases alternate, an untimed call precedes the barrier, because the other cases have displaced the caches.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from time import perf_counter
from typing import Any, Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray

from hpcdist.schedule.cost import Model
from hpcdist.util.sampling import order

T = TypeVar("T")

LEAST_SAMPLES = 3
LONG_CALL = 0.1  # seconds; cold caches add too little to a longer call to be worth an untimed one
SAMPLE_SECONDS = 0.02  # that `paired` fills with a short call
MOST_REPEATS = 10_000
MESSAGES = 2  # a link's burst allowance stops refilling once a transfer takes longer than this many latencies
BURSTS = 8  # minimum sample length in burst sizes; at most one of them can be saved up before the sample starts


@dataclass(frozen=True)
class SamplingBudget:
    """Limits for timing one benchmark case: at most `samples` samples of `iterations` calls, in about `seconds`.

    A sample of back-to-back calls lasts at least `least` seconds, with more calls and fewer samples if necessary.
    Otherwise a link that allows bursts would make short samples look too fast.
    """

    timing: str = "pipelined"
    samples: int = 20
    iterations: int = 20
    seconds: float = 0.1
    warmup: int = 3
    least: float = 0.0

    @property
    def fewest(self) -> int:
        """The number of long calls that are made even beyond the time budget: warm-up, result check and samples."""
        return self.warmup + 1 + min(self.samples, LEAST_SAMPLES)

    def divide(self, operation: float) -> tuple[int, int]:
        """Split the time budget into (number of samples, calls per sample), if one call takes `operation` seconds."""
        most = self.samples * self.iterations
        affordable = int(self.seconds / operation)
        if operation < LONG_CALL:  # each sample also costs an untimed call
            affordable -= min(affordable // 2, most if self.timing == "barrier" else self.samples)
        number = min(most, max(LEAST_SAMPLES, affordable))
        if self.timing == "barrier":
            return number, 1
        samples = min(self.samples, number)
        iterations = max(number // samples, math.ceil(self.least / operation))
        return max(1, min(samples, max(LEAST_SAMPLES, number // iterations))), iterations

    def beyond_bursts(self, nbytes: int, model: Model) -> SamplingBudget:
        """Return a copy of the budget with samples long enough to measure a rate-limited link's sustained speed.

        This applies only if sending `nbytes` takes more than twice the latency.

        Smaller buffers keep short samples, because the link's token bucket refills between their messages. Long samples
        would also favour algorithms with many messages: ranks that share cores need hundreds of calls to synchronize.
        """
        beyond = nbytes * model.beta > MESSAGES * model.alpha
        return replace(self, least=BURSTS * model.burst * model.beta * beyond)


class Ranks(Protocol):
    """The methods of a communicator that the timer needs."""

    def Barrier(self) -> None:
        """Wait for all ranks."""

    def allgather(self, value: Any, /) -> list[Any]:
        """Return each rank's value."""


def sample(
    comm: Ranks,
    call: Callable[[], object],
    iterations: int,
    finish: Callable[[], object] | None = None,
    warm: bool = False,
) -> float:
    """Run a barrier, `iterations` back-to-back calls and `finish`. Return this rank's seconds per call. Collective.

    With `warm`, one untimed call completes before the barrier.
    """
    if warm:
        sample(comm, call, 1, finish)
    comm.Barrier()
    start = perf_counter()
    for _ in range(iterations):
        call()
    if finish:
        finish()
    return (perf_counter() - start) / iterations


def paired(
    comm: Ranks,
    cases: Mapping[str, Callable[[], object]],
    rounds: int,
    seconds: float = math.inf,
    fill: float = SAMPLE_SECONDS,
    before: Callable[[str], object] | None = None,
    finish: Callable[[], object] | None = None,
) -> dict[str, NDArray[np.float64]]:
    """Return each case's seconds per call on the slowest rank, for each round. The cases alternate. Collective.

    Args:
        comm: The ranks.
        cases: The calls, by name.
        rounds: The number of samples of each case.
        seconds: After this time, no further round begins once there are `LEAST_SAMPLES`.
        fill: The seconds that a sample fills by repeating a short call. With 0, a sample is one call, and there is no
            untimed one.
        before: Is called with a case's name before each of its samples, and is not timed.
        finish: Ends each sample, such as a wait for the GPU.
    """

    def slowest(name: str, repeats: int, warm: bool = False) -> float:
        if before:
            before(name)
        with collector_paused():
            own = sample(comm, cases[name], repeats, finish, warm)
        return float(max(comm.allgather(own)))

    repeats = dict.fromkeys(cases, 1)
    for name in cases if fill else ():
        for _ in range(2):  # a single short call mostly measures the barrier's skew, or a stall
            call_seconds = slowest(name, repeats[name], warm=True)
            repeats[name] = max(1, min(MOST_REPEATS, int(fill / call_seconds)))
            if call_seconds >= LONG_CALL:
                break
    times: dict[str, list[float]] = {name: [] for name in cases}
    end = perf_counter() + seconds
    for number in range(rounds):
        if number >= LEAST_SAMPLES and any(comm.allgather(perf_counter() > end)):
            break
        for name in order([*cases], number):
            times[name].append(slowest(name, repeats[name]))
    return {name: np.array(each) for name, each in times.items()}


def whole_jobs(jobs: Mapping[str, Callable[[], T]], rounds: int) -> dict[str, list[tuple[float, T]]]:
    """Return the seconds and the result of each of `jobs` for each round. They alternate as in `paired`."""
    results: dict[str, list[tuple[float, T]]] = {name: [] for name in jobs}
    for number in range(rounds):
        for name in order([*jobs], number):
            start = perf_counter()
            result = jobs[name]()
            results[name].append((perf_counter() - start, result))
    return results


@contextmanager
def collector_paused() -> Iterator[None]:
    """Disable Python's garbage collector inside the block, so that it does not disturb timing."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()
