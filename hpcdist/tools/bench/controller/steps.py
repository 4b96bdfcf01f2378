"""MPI program of `hpcdist bench controller` that times pipelined and data-parallel steps with simulated kernels."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist import controller
from hpcdist.controller.client import Client
from hpcdist.controller.trace import leaves
from hpcdist.parallel.pipeline import schedules
from hpcdist.parallel.pipeline.simulation import simulate
from hpcdist.tools.bench.controller.functions import DEVICE, add_all, sleep
from hpcdist.tools.bench.controller.tables import ISLANDS, PIPELINES, ControllerResult, Part
from hpcdist.tools.bench.harness import rank_results
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.harness.sampling import timed
from hpcdist.util.sampling import Spread

LONGER = 6  # compute time per host in a pipeline step, as a multiple of --seconds
STEP, ELEMENTS = 0.5, 1 << 18  # compute seconds and gradient elements of a cross-island step


@controller.sharded
def forward(seconds: NDArray, x: NDArray) -> tuple[NDArray, NDArray]:
    """Simulate a pipeline stage's forward pass, and return `x` as both its output and its saved activation.

    The array `seconds` takes the place of the stage's weights and holds the duration of the pass.
    """
    DEVICE.compute(float(seconds[0]))
    return x, x


@controller.sharded
def backward(seconds: NDArray, kept: NDArray, dy: NDArray) -> NDArray:
    """Simulate half of a backward pass: either the input gradient or the weight gradient."""
    DEVICE.compute(float(seconds[0]))
    return dy


@controller.sharded
def both(seconds: NDArray, kept: NDArray, dy: NDArray) -> NDArray:
    """Simulate a whole backward pass (input gradient and weight gradient) in one call.

    The first pipeline stage needs no input gradient. It uses this function so that it has as much work as the others.
    """
    DEVICE.compute(2 * float(seconds[0]))
    return dy


@controller.sharded
def loss(y: NDArray, target: NDArray) -> tuple[NDArray, NDArray]:
    """Return a dummy loss and its gradient, with no simulated compute time."""
    return y, y - target


def _seconds(call: Callable[[], Any], rounds: int) -> NDArray:
    """Time `call` `rounds` times and return the durations in seconds. Each includes the wait for the result."""
    return np.array([timed(lambda: next(leaves(call())).wait()) for _ in range(rounds)])


def _pipeline(schedule: str, depth: int, busy: float, rounds: int, client: Client) -> ControllerResult:
    width, batches = sum(len(each.ranks) for each in client.islands()) // depth, 4 * depth
    slices = [client.allocate(width, number * len(client.islands()) // depth) for number in range(depth)]
    stages = [controller.Stage(forward, backward, backward if number else both) for number in range(depth)]
    step = client.program(controller.Pipeline(stages, loss, slices, schedule))
    data = [[client.scatter(np.ones((width, 16)), slices[end])] * batches for end in (0, -1)]
    idle, weights = ([client.replicate([seconds], each) for each in slices] for seconds in (0.0, busy / batches / 3))
    _seconds(partial(step, idle, *data), 1)  # warm-up: sends the program to the hosts
    found = Spread.of(100 * busy / _seconds(partial(step, weights, *data), rounds))
    return ControllerResult(
        PIPELINES,
        f"S = {depth}",
        schedule,
        found,
        100 * (1 - simulate(schedules.make(schedule, depth, batches)).bubble),
    )


def pipelines(comm: MPI.Intracomm, seconds: float, rounds: int) -> Iterator[ControllerResult | None]:
    """Yield the percentage of time that hosts spend computing, for each pipeline schedule and number of stages.

    The total work is the same each time. Only the client rank gets the results; host ranks yield None.
    """
    for schedule, depths in (("1f1b", (1, 4, 8, 16)), ("zb-h1", (4, 8, 16))):
        for depth in depths:
            yield controller.run(
                partial(_pipeline, schedule, depth, LONGER * seconds, rounds), min(depth, 4), comm=comm
            )


def _summed(rounds: int, client: Client) -> ControllerResult:
    slices = [client.allocate(len(each.ranks), each.number) for each in client.islands()]
    arrays = [client.replicate(np.zeros(ELEMENTS, np.float32), each) for each in slices]

    @client.program
    def step(arrays: list[Any]) -> Any:
        gradients = [sleep.on(each)(x, STEP) for each, x in zip(slices, arrays, strict=True)]
        return controller.allreduce(gradients) if len(slices) > 1 else add_all.on(slices[0])(gradients[0], 1)

    how = "two slices, in two levels" if len(slices) > 1 else "one slice, a ring"
    return ControllerResult(ISLANDS, how, "8 hosts", Spread.of(1e3 * _seconds(partial(step, arrays), 1 + rounds)[1:]))


def islands(comm: MPI.Intracomm, seconds: float, rounds: int) -> Iterator[ControllerResult | None]:
    """Yield the data-parallel step time with the hosts in one island (a group scheduled together), then in two.

    Only the client rank gets the results; host ranks yield None.
    """
    for count in (1, 2):
        yield controller.run(partial(_summed, rounds), count, comm=comm)


def work(found: ResultCollector[Part], what: str, seconds: float, rounds: int) -> None:
    """Run the benchmark named by `what`, "pipelines" or "islands", and save its results in `found`. Collective."""
    for row in {"pipelines": pipelines, "islands": islands}[what](found.comm, seconds, rounds):
        found.part.rows += [row] if row else []
        found.write()


if __name__ == "__main__":
    rank_results.main(work, Part)
