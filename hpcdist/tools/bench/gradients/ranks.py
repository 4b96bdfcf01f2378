"""MPI program of `hpcdist bench gradients`: time synthetic training steps with and without communication overlap."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

import numpy as np
from mpi4py import MPI
from threadpoolctl import threadpool_limits

from hpcdist.optim.layers import layers_of
from hpcdist.sgd.reduction.buckets import buckets_of
from hpcdist.sgd.reduction.reducer import Reducer
from hpcdist.tools.bench.gradients.report import (
    APART,
    BACKWARD,
    BUCKETS,
    COMPUTES,
    SLEEPS,
    SPLIT,
    GradientOverlapResult,
    Part,
    least,
)
from hpcdist.tools.bench.harness import rank_results
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.harness.sampling import rounds, together
from hpcdist.tools.bench.harness.timed_kernels import Device
from hpcdist.tools.bench.overlap.ranks import Work
from hpcdist.util.sampling import Spread

LAYERS = 16
STEPS = 3  # timed steps per sample, after one warm-up step
PRODUCTS = 1000  # matrix products per calibration run

Compute = Callable[[float], object]  # computes for the given number of seconds


class Steps:
    """Synthetic training steps for timing how gradient communication overlaps with computation. Collective.

    The gradients of 16 layers are either all-reduced or, as with a sharded optimizer, reduce-scattered.
    """

    def __init__(self, comm: MPI.Intracomm, nbytes: int, bucket_nbytes: int) -> None:
        self.comm = comm
        count = max(1, nbytes // 4 // LAYERS)
        self.layers = layers_of({f"layer{number}": (count,) for number in range(LAYERS)})
        self.gradient, self.parameters = (np.zeros(count * LAYERS, np.float32) for _ in range(2))
        self.buckets = buckets_of(self.layers, 4, bucket_nbytes)
        how = [{"algorithm": "ring"}]  # ring has separate reduce-scatter and all-gather phases
        self.whole = Reducer(comm, self.gradient, self.buckets, how)
        self.split = Reducer(comm, self.gradient, self.buckets, how, self.parameters)

    def step(self, variant: str, compute: Compute, forward: float, backward: float) -> None:
        """Run one synthetic training step whose passes compute for `forward` and `backward` seconds.

        `variant` selects how gradients are sent: after the backward pass, in buckets during it, or sharded
        (reduce-scatter).
        """
        reducer = self.split if variant == SPLIT else self.whole
        for layer in self.layers:
            reducer.wait_for_parameters(layer.name)
            compute(forward / LAYERS)
        if variant == APART:
            compute(backward)
        for layer in reversed(self.layers):
            if variant != APART:
                compute(backward / LAYERS)
            reducer.ready(layer.name)
        reducer.wait()
        if reducer.is_sharded:
            reducer.start_allgather()

    def sample(self, variant: str, compute: Compute, forward: float, backward: float) -> float:
        """Time a few steps after a warm-up, and return the seconds per step on the slowest rank. Collective."""
        self.step(variant, compute, forward, backward)
        began = time.perf_counter()
        for _ in range(STEPS):
            self.step(variant, compute, forward, backward)
        seconds = (time.perf_counter() - began) / STEPS
        self.split.finish_allgather()
        return self.comm.allreduce(seconds, MPI.MAX)

    def messages(self) -> float:
        """Return the seconds that a step's gradient communication takes alone, on the slowest rank. Collective."""
        return together(self.comm, partial(self.step, BUCKETS, lambda seconds: None, 0, 0))

    def wrong(self) -> int:
        """Run steps on known data, and count the wrong gradient and parameter values over all ranks. Collective."""
        comm, found = self.comm, 0
        numbers = np.arange(len(self.gradient), dtype=np.float32) % 97
        for variant, reducer in ((BUCKETS, self.whole), (SPLIT, self.split)):
            self.gradient[:] = numbers * (comm.rank + 1)
            self.parameters[:] = -1
            for start, stop in self.split.owned(comm.rank):
                self.parameters[start:stop] = numbers[start:stop]
            self.step(variant, lambda seconds: None, 0, 0)
            self.split.finish_allgather()
            sums = numbers * (comm.size * (comm.size + 1) // 2)
            for start, stop in reducer.owned(comm.rank):
                found += int(np.count_nonzero(self.gradient[start:stop] != sums[start:stop]))
        return comm.allreduce(found + int(np.count_nonzero(self.parameters != numbers)))

    def close(self) -> None:
        """Release the communication resources of the all-reduce and of the sharded variant. Collective."""
        self.whole.close()
        self.split.close()


def products(comm: MPI.Intracomm) -> Compute:
    """Return a function that simulates computation by multiplying matrices for a given number of seconds.

    The time per product is calibrated here, while all ranks compute at once. Collective.
    """
    work = Work(comm)
    once = float(np.median([together(comm, partial(work.do, PRODUCTS, PRODUCTS)) for _ in range(5)])) / PRODUCTS
    return lambda seconds: work.do(round(seconds / once), PRODUCTS)


def measure(
    steps: Steps, model: str, compute: Compute, ratio: float, most: int, seconds: float
) -> GradientOverlapResult:
    """Time training steps without overlap, with gradient buckets and with a sharded optimizer. Collective.

    The simulated backward pass takes `ratio` times as long as the gradient communication alone.
    """
    messages = steps.comm.bcast(float(np.median([steps.messages() for _ in range(5)])))
    backward = messages * ratio
    forward = backward / 2
    cases = {variant: partial(steps.sample, variant, compute, forward, backward) for variant in (APART, BUCKETS, SPLIT)}
    number = max(3, min(most, int(seconds / (len(cases) * (STEPS + 1) * (messages + forward + backward)))))
    times = rounds(cases, range(number))
    best = least(forward, backward, messages, len(steps.buckets))
    pairs = [*zip(*(times[variant] for variant in (APART, BUCKETS, SPLIT)), strict=True)]
    return GradientOverlapResult(
        model,
        ratio,
        steps.gradient.nbytes,
        len(steps.buckets),
        messages,
        {variant: Spread.of(values) for variant, values in times.items()},
        Spread.of([(apart - buckets) / (apart - best) for apart, buckets, _ in pairs]),
        Spread.of([buckets / split for _, buckets, split in pairs]),
        steps.wrong(),
    )


def work(found: ResultCollector[Part], nbytes: int, bucket_bytes: int, rounds: int, seconds: float) -> None:
    """Measure gradient overlap for long and short backward passes, with idle and with busy CPUs. Collective."""
    with threadpool_limits(1, "blas"):
        steps = Steps(found.comm, nbytes, bucket_bytes)
        models: dict[str, Compute] = {SLEEPS: Device().compute, COMPUTES: products(found.comm)}
        each = seconds / len(models) / len(BACKWARD)
        for model, compute in models.items():
            for ratio in BACKWARD:
                found.part.rows.append(measure(steps, model, compute, ratio, rounds, each))
                found.write()
        steps.close()


if __name__ == "__main__":
    rank_results.main(work, Part)
