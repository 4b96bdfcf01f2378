"""`hpcdist bench controller`: the throughput of the controller's calls, compared with a plain mpi4py loop."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from hpcdist import controller
from hpcdist.sweep.timing import sample, whole_jobs
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.jobs import measure_on
from hpcdist.tools.bench.harness.report import PAIRED, Report, Row, benchmark, milliseconds, percent
from hpcdist.tools.bench.harness.timed_kernels import Device

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdist.controller.client import Client

METHOD = f"""{PAIRED}

Rank 0 is the client, and each other rank is a host. A step is a computation and an all-reduce that increments a number,
so it depends on the step before. A computation sleeps, as a host does while its GPU works.

- With the **controller**, the client makes one call for each step, and waits only for the last result. Starting the
  controller and sending the program are not timed.
- The **plain** mpi4py loop runs on the same hosts, while rank 0 sleeps.

The times are those of one step. The **throughput** is the controller's, as a share of the plain loop's."""

COMPUTATIONS = (1e-4, 1e-3, 1e-2)  # seconds
DEVICE = Device()


@controller.sharded(like=lambda x, _: x)
def compute(x: NDArray, seconds: float) -> NDArray:
    """Sleep for `seconds`, and return `x`."""
    DEVICE.compute(seconds)
    return x


@controller.sharded(summed=True)
def increment(x: NDArray, hosts: int) -> NDArray:
    """Return this host's share of `x + 1`, which the controller sums over the `hosts`."""
    return (x + 1) / hosts


def controlled(length: float, steps: int, client: Client) -> tuple[float, float]:
    """Return the seconds per step through the controller, and the number after a warm-up step and `steps` more."""
    from mpi4py import MPI

    hosts = len(client.islands()[0].ranks)
    devices = client.allocate(hosts)
    program = client.program(lambda x: increment.on(devices)(compute.on(devices)(x, length), hosts))
    x = client.replicate(np.zeros(1), devices)

    def step() -> None:
        nonlocal x
        x = program(x)

    seconds = sample(MPI.COMM_SELF, step, steps, finish=lambda: x.get(), warm=True)
    return seconds, x.get().item()


def plain(length: float, steps: int, hosts: MPI.Intracomm) -> tuple[float, float]:
    """Return the same as `controlled`, for a plain loop. Collective."""
    x = np.zeros(1)

    def step() -> None:
        DEVICE.compute(length)
        hosts.Allreduce((x + 1) / hosts.size, x)

    return sample(hosts, step, steps, warm=True), x.item()


def rows(comm: MPI.Intracomm, rounds: int, seconds: float) -> Iterator[Row]:
    """Yield a row for each length of a computation."""
    from hpcdist.mpi.collective_errors import agree
    from hpcdist.mpi.world import sleeping_barrier

    hosts: Any = comm.Split(comm.rank > 0, comm.rank)

    def seconds_per_step(case: str, length: float) -> float:
        steps = max(1, round(seconds / length))
        if case == "controller":
            own = controller.run(partial(controlled, length, steps), comm=comm)
        else:
            own = plain(length, steps, hosts) if comm.rank else None
        sleeping_barrier(comm)
        agree(comm, own is None or math.isclose(own[1], steps + 1), f"the {case} loop has a wrong result")
        return max(result[0] for result in comm.allgather(own) if result)

    for length in COMPUTATIONS:
        jobs = whole_jobs({case: partial(seconds_per_step, case, length) for case in ("plain", "controller")}, rounds)
        times = {case: np.array([step for _, step in each]) for case, each in jobs.items()}
        yield {
            "computation": f"{1e3 * length:g} ms",
            **{case: milliseconds(each) for case, each in times.items()},
            "throughput": percent(times["plain"] / times["controller"]),
        }


@benchmark("controller", "controller", "The controller's cost for each call", METHOD)
@options.numbers("--ranks", "2,3", "Comma-separated rank counts to run on this machine, including the client.")
@options.rounds(5, "Number of samples of each loop.")
@options.seconds(0.4, "Seconds that the computations of a sample add up to.")
def command(report: Report, ranks: Sequence[int], rounds: int, seconds: float) -> None:
    """Compare the throughput of a client's calls with that of a plain mpi4py loop."""
    measure_on(report, partial(rows, rounds=rounds, seconds=seconds), ranks)
