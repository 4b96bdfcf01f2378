"""Take timing samples of a collective call, and divide a time budget among them.

A sample starts with a barrier. It is a batch of back-to-back operations ("pipelined", as in nccl-tests) or a single
operation ("barrier", as in the OSU benchmarks). Its value is the time per operation on the slowest rank.
Where cases alternate, an untimed call precedes the barrier, because the other cases have displaced the caches.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from time import perf_counter

import numpy as np
from mpi4py import MPI

from hpcdist.collectives.agree.arguments import Arguments, validated
from hpcdist.collectives.call.blocking import calls_of
from hpcdist.collectives.run.library.host import LibraryCall
from hpcdist.schedule.cost import Model

LEAST_SAMPLES = 3
LONG_CALL = 0.1  # seconds; cold caches add too little to a longer call to be worth an untimed one
CHECK_SAMPLES, CHECK_ITERATIONS = 7, 10  # for timing the same-call check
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


def sample(
    comm: MPI.Intracomm,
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


def check_seconds(comm: MPI.Intracomm) -> float:
    """Return the time that a blocking call needs before it can call the MPI library. Collective.

    That is the validation of its arguments, and the check that all ranks make the same call.
    """
    blocking, given = calls_of(comm), Arguments("allreduce", np.zeros(1), None)

    def check() -> None:
        LibraryCall(comm, validated(given, blocking.transport))
        blocking.same_call(0)

    times = np.array([sample(comm, check, CHECK_ITERATIONS, warm=True) for _ in range(CHECK_SAMPLES)])
    comm.Allreduce(MPI.IN_PLACE, times, MPI.MAX)
    return float(np.median(times))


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
