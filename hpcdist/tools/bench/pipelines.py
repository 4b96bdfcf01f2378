"""`hpcdist bench pipelines`: the measured and the predicted bubble of each pipeline schedule."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from hpcdist.mpi.collective_errors import agree
from hpcdist.parallel.pipeline.schedules import NAMES, make
from hpcdist.parallel.pipeline.simulation import Costs, simulate
from hpcdist.sweep.timing import paired
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.jobs import measure_on
from hpcdist.tools.bench.harness.report import PAIRED, Report, Row, benchmark, milliseconds, percent
from hpcdist.tools.bench.harness.timed_kernels import Device
from hpcdist.util.sampling import digits

if TYPE_CHECKING:
    from mpi4py import MPI

PASS_SECONDS = 0.02
ACTIVATION_KIB = 64

METHOD = f"""{PAIRED}

A rank's forward, input-gradient and weight-gradient passes each sleep for {1e3 * PASS_SECONDS:g} ms per micro-batch,
one at a time, so that many ranks can share a few cores. The stages exchange {ACTIVATION_KIB} KiB. A sample is one step,
and a first step checks that each micro-batch passes through all stages.

- **Predicted** is the simulated time of the same schedule, without communication. A measurement can be faster: a whole
  backward pass sends the input gradient before it computes the weight gradient, and the simulator sends it afterwards.
- **Bubble** is the share of a step for which a rank is idle."""


def rows(comm: MPI.Intracomm, micro_batches: int, rounds: int) -> Iterator[Row]:
    """Yield the reason for each schedule that does not exist at this size, and then a row for each other one."""
    from hpcdist.parallel.pipeline.run import Pipeline

    orders = {}
    for name in NAMES:
        try:
            orders[name] = make(name, comm.size, micro_batches)
        except ValueError as error:
            yield {"schedule": name, "not run, because": str(error)}

    inputs = [np.full(ACTIVATION_KIB * 1024 // 4, number, np.float32) for number in range(micro_batches)]
    with ExitStack() as stack:
        steps = {}
        for name, order in orders.items():
            own = [stage for stage, rank in order.rank_of.items() if rank == comm.rank]
            stages = dict.fromkeys(own, SleepingStage(PASS_SECONDS * comm.size / order.depth))
            pipeline = stack.enter_context(closing(Pipeline(comm, order, stages)))
            steps[name] = partial(pipeline, inputs.__getitem__, lambda _, y: (float(y[0]), y))
            outputs = sorted(item for losses in comm.allgather(steps[name]()) for item in losses.items())
            expected = [(number, number + order.depth) for number in range(micro_batches)]
            agree(comm, outputs == expected, f"wrong result of {name}")
        times = paired(comm, steps, rounds, fill=0)

    busy = 3 * PASS_SECONDS * micro_batches
    costs = Costs(PASS_SECONDS, PASS_SECONDS, PASS_SECONDS, both=3 * PASS_SECONDS)
    for name, order in orders.items():
        predicted = simulate(order, costs).seconds
        yield {
            "schedule": name,
            "micro-batches": micro_batches,
            "predicted": f"{digits(1e3 * predicted)} ms",
            "measured": milliseconds(times[name]),
            "predicted bubble": f"{100 * (1 - busy / predicted):.0f} %",
            "measured bubble": percent(1 - busy / times[name]),
        }


class SleepingStage:
    """All stages of a rank. Each pass takes `seconds`, and passes of different threads take turns, as on one GPU."""

    def __init__(self, seconds: float) -> None:
        self._compute = partial(Device().compute, seconds)

    def forward(self, number: int, x: NDArray) -> NDArray:
        """Sleep, and add 1, so that the output counts the stages."""
        self._compute()
        return x + 1

    def by_input(self, number: int, delta: NDArray) -> NDArray:
        """Sleep, and return the gradient unchanged."""
        self._compute()
        return delta

    def by_weights(self, number: int) -> None:
        """Sleep."""
        self._compute()

    def forget(self, number: int) -> None:
        """Do nothing, because the stage keeps no activations."""


@benchmark("pipelines", "pipelines", "Pipeline schedules", METHOD)
@options.numbers("--ranks", "4", "Comma-separated rank counts to run on this machine.")
@options.integer("--micro-batches", 16, "Number of micro-batches in a step.")
@options.rounds(3, "Number of times that each schedule is timed.")
def command(report: Report, ranks: Sequence[int], micro_batches: int, rounds: int) -> None:
    """Time each pipeline schedule with passes that sleep, and compare it with the pipeline simulator."""
    measure_on(report, partial(rows, micro_batches=micro_batches, rounds=rounds), ranks)
