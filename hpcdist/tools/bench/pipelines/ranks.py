"""MPI program of `hpcdist bench pipelines`: run every pipeline schedule with stages that sleep."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.parallel.pipeline.order import Order
from hpcdist.parallel.pipeline.run import Pipeline
from hpcdist.parallel.pipeline.schedules import NAMES, make
from hpcdist.parallel.pipeline.simulation import Costs, simulate
from hpcdist.tools.bench.harness import rank_results
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.harness.sampling import rounds as in_rounds
from hpcdist.tools.bench.harness.sampling import together
from hpcdist.tools.bench.harness.timed_kernels import Device
from hpcdist.tools.bench.pipelines.report import PipelineResult, PipelinesSection
from hpcdist.util.sampling import Spread

LAYERS = 4  # layers per stage; each computes and then waits for expert communication
WITH_EXPERTS = ("dualpipe", "dualpipev", "1f1b")  # the schedules that overlap passes, and 1F1B as a baseline


class Sleeper:
    """A pipeline stage that sleeps instead of computing, on a simulated device that runs one pass at a time.

    Args:
        device: Simulated device, shared by all stages of the rank.
        seconds: Compute time per pass.
        traffic: Seconds that a forward or input-gradient pass waits for expert communication.
    """

    def __init__(self, device: Device, seconds: float, traffic: float) -> None:
        self.device, self.seconds, self.traffic = device, seconds, traffic

    def _pass(self, traffic: float) -> None:
        for _ in range(LAYERS if traffic else 1):
            self.device.compute(self.seconds / (LAYERS if traffic else 1))
            self.device.wait(traffic / LAYERS)

    def forward(self, number: int, x: NDArray) -> NDArray:
        """Simulate a forward pass and return `x` unchanged."""
        self._pass(self.traffic)
        return x

    def by_input(self, number: int, delta: NDArray) -> NDArray:
        """Simulate an input-gradient pass and return `delta` unchanged."""
        self._pass(self.traffic)
        return delta

    def by_weights(self, number: int) -> None:
        """Simulate a weight-gradient pass, which has no expert communication."""
        self._pass(0.0)

    def forget(self, number: int) -> None:
        """Do nothing, since this stage keeps no activations."""


def pipeline(comm: MPI.Intracomm, order: Order, seconds: float, traffic: float) -> Pipeline:
    """Build a pipeline that follows the schedule `order`, with stages that sleep instead of computing.

    A pass through all stages of one rank computes for `seconds` and waits `traffic` seconds for expert communication.
    """
    share, device = comm.size / order.depth, Device()
    mine = [stage for stage, rank in order.rank_of.items() if rank == comm.rank]
    return Pipeline(comm, order, {stage: Sleeper(device, seconds * share, traffic * share) for stage in mine})


def work(found: ResultCollector[PipelinesSection], micro_batches: Sequence[int], **how: Any) -> None:
    """Time every pipeline schedule that supports this rank count, for each count in `micro_batches`. Collective."""
    for number in micro_batches:
        measure(found, number, **how)


def measure(
    found: ResultCollector[PipelinesSection],
    micro_batches: int,
    milliseconds: float,
    traffic: float,
    nbytes: int,
    rounds: int,
) -> None:
    """Time and simulate each pipeline schedule with `micro_batches` micro-batches. Collective.

    DualPipe, DualPipeV and 1F1B are also run with simulated mixture-of-experts communication, unless `traffic` is 0.
    """
    comm, seconds, x = found.comm, milliseconds / 1e3, np.zeros(max(1, nbytes // 4), np.float32)
    orders = {}
    for name in NAMES:
        try:
            orders[name] = make(name, comm.size, micro_batches)
        except ValueError as error:
            found.part.missing.append(str(error))
    waits = {name: (name, 0.0) for name in orders}
    waits |= {f"{name}, experts": (name, traffic * seconds) for name in WITH_EXPERTS if traffic and name in orders}
    runs = {case: pipeline(comm, orders[name], seconds, wait) for case, (name, wait) in waits.items()}
    calls = {
        case: partial(together, comm, partial(run, lambda number: x, lambda number, y: (0.0, y)))
        for case, run in runs.items()
    }
    times = in_rounds(calls, range(rounds))
    for case, run in runs.items():
        name, wait = waits[case]
        costs = Costs(seconds + wait, seconds + wait, seconds, both=max(3 * seconds, 2 * seconds + wait))
        simulated = simulate(orders[name], costs)
        busy = 3 * seconds * micro_batches
        took = Spread.of(times[case])
        waited = 2 * wait * micro_batches
        found.part.rows.append(
            PipelineResult(name, micro_batches, simulated.seconds, took, busy, max(simulated.peaks), waited)
        )
        run.close()
    found.write()


if __name__ == "__main__":
    rank_results.main(work, PipelinesSection)
