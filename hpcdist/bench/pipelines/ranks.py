"""What the ranks do: sleep through all schedules in turn."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.bench.harness import rank_results
from hpcdist.bench.harness.rank_results import Findings
from hpcdist.bench.harness.sampling import rounds as in_rounds
from hpcdist.bench.harness.sampling import together
from hpcdist.bench.harness.timed_kernels import Device
from hpcdist.bench.pipelines.report import Found, Part
from hpcdist.parallel.pipeline.order import Order
from hpcdist.parallel.pipeline.run import Pipeline
from hpcdist.parallel.pipeline.schedules import NAMES, make
from hpcdist.parallel.pipeline.simulation import Costs, simulate
from hpcdist.util.sampling import Spread

LAYERS = 4  # of a stage, each of which computes and then waits for tokens
WITH_EXPERTS = ("dualpipe", "dualpipev", "1f1b")  # those that pair passes, and one of those that hide nothing


class Sleeper:
    """A stage whose passes take a given time, on a device that computes for one pass at a time.

    Args:
        device: Which all stages of the rank share.
        seconds: In which a pass computes.
        traffic: Seconds for which it waits for the tokens of its experts, but for the gradient by weights.
    """

    def __init__(self, device: Device, seconds: float, traffic: float) -> None:
        self.device, self.seconds, self.traffic = device, seconds, traffic

    def _pass(self, traffic: float) -> None:
        for _ in range(LAYERS if traffic else 1):
            self.device.compute(self.seconds / (LAYERS if traffic else 1))
            self.device.wait(traffic / LAYERS)

    def forward(self, number: int, x: NDArray) -> NDArray:
        """See `pipeline.stage.Stage`."""
        self._pass(self.traffic)
        return x

    def by_input(self, number: int, delta: NDArray) -> NDArray:
        """See `pipeline.stage.Stage`."""
        self._pass(self.traffic)
        return delta

    def by_weights(self, number: int) -> None:
        """See `pipeline.stage.Stage`."""
        self._pass(0.0)

    def forget(self, number: int) -> None:
        """See `pipeline.stage.Stage`."""


def pipeline(comm: MPI.Intracomm, order: Order, seconds: float, traffic: float) -> Pipeline:
    """Of sleepers, whose passes through all stages of a rank compute, and wait for tokens, for so long."""
    share, device = comm.size / order.depth, Device()
    mine = [stage for stage, rank in order.rank_of.items() if rank == comm.rank]
    return Pipeline(comm, order, {stage: Sleeper(device, seconds * share, traffic * share) for stage in mine})


def work(found: Findings[Part], micro_batches: Sequence[int], **how: Any) -> None:
    """All schedules that there are for so many ranks, for each number of micro-batches."""
    for number in micro_batches:
        measure(found, number, **how)


def measure(
    found: Findings[Part], micro_batches: int, milliseconds: float, traffic: float, nbytes: int, rounds: int
) -> None:
    """Without and with traffic of experts."""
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
        played = simulate(orders[name], costs)
        busy = 3 * seconds * micro_batches
        took = Spread.of(times[case])
        waited = 2 * wait * micro_batches
        found.part.rows.append(Found(name, micro_batches, played.seconds, took, busy, max(played.peaks), waited))
        run.close()
    found.write()


if __name__ == "__main__":
    rank_results.main(work, Part)
