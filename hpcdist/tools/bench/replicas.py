"""`hpcdist bench replicas`: the cost of the replicated all-reduce."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

import hpcdist
from hpcdist.mpi.collective_errors import agree
from hpcdist.schedule.cost import count, predict
from hpcdist.sweep.timing import paired
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.jobs import measure_on
from hpcdist.tools.bench.harness.report import PAIRED, Report, Row, benchmark, milliseconds, ratio
from hpcdist.tools.bench.harness.sleeping import SleepingRanks
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import format_bytes

if TYPE_CHECKING:
    from mpi4py import MPI

ALGORITHM = "binary_blocks"
REPLICAS = 3
CALLS = 5  # in a sample, to use up the burst allowance of rate-limited links
PLAIN = "unreplicated"
BY_DATA = {"replicated, logging checksums": False, "replicated, logging data": True}

METHOD = f"""{PAIRED}

The ranks form groups of {REPLICAS} replicas, and sum float32 with `{ALGORITHM}`. A sample has {CALLS} calls, and each
variant's result is checked first. No rank fails.

- **Unreplicated** is an all-reduce among the first ranks of the groups, while the other ranks sleep.
- **Predicted** applies the cost model, fitted on those first ranks, to the messages of each variant. The bytes that the
  busiest rank sends are counted from the same messages."""


def rows(comm: MPI.Intracomm, sizes: Sequence[int], rounds: int, seconds: float) -> Iterator[Row]:
    """Yield a row for each size and variant."""
    from mpi4py import MPI

    from hpcdist.faults.replication.traffic import traffic
    from hpcdist.sweep.model import fit

    worlds = {name: hpcdist.Replicated(comm, REPLICAS, by_data=by_data) for name, by_data in BY_DATA.items()}
    world = next(iter(worlds.values()))
    is_first = comm.rank == world.groups[world.group][0]
    firsts = MPI.Intracomm(comm.Split(0 if is_first else MPI.UNDEFINED, world.group))
    model = comm.bcast(fit(firsts, range(firsts.size)) if is_first else None)
    plain = hpcdist.algorithms.allreduce(ALGORITHM, world.size)
    schedules = {PLAIN: plain} | {name: traffic(plain, REPLICAS, by_data) for name, by_data in BY_DATA.items()}

    for nbytes in sizes:
        array = np.empty(nbytes // 4, np.float32)
        calls: dict[str, Callable[[], object]] = {
            PLAIN: hpcdist.plan(firsts, array, algorithm=ALGORITHM) if is_first else lambda: None,
            **{name: each.plan(array, algorithm=ALGORITHM) for name, each in worlds.items()},
        }
        for name, call in calls.items():
            array.fill(world.group + 1)
            call()
            is_idle = name == PLAIN and not is_first
            agree(comm, is_idle or bool(np.all(array == sum(range(world.size + 1)))), f"wrong result: {name}")

        array.fill(0)  # zeros stay finite under repeated sums
        cases = {name: partial(_repeat, call) for name, call in calls.items()}
        times = paired(SleepingRanks(comm), cases, rounds, seconds / len(sizes), fill=0)
        for name, schedule in schedules.items():
            sent = int(count(schedule).sent_bytes(nbytes, schedule.chunks).max())
            yield {
                "size": format_bytes(nbytes),
                "variant": name,
                "measured": milliseconds(times[name] / CALLS),
                "predicted": f"{digits(1e3 * predict(schedule, nbytes, model))} ms",
                "over unreplicated": ratio(times[name], times[PLAIN]),
                "sent by the busiest rank": format_bytes(sent),
            }


def _repeat(call: Callable[[], object]) -> None:
    for _ in range(CALLS):
        call()


@benchmark("replicas", "replicas", "The cost of the replicated all-reduce", METHOD)
@options.sizes("64KiB,1MiB,4MiB")
@options.numbers("--hosts", "6", f"Comma-separated virtual host counts, each a multiple of {REPLICAS}.", REPLICAS)
@options.rate("200mbit")
@options.rounds(20)
@options.seconds(60, "Approximate time for each host count, in seconds.")
def command(report: Report, sizes: Sequence[int], hosts: Sequence[int], rate: int, rounds: int, seconds: float) -> None:
    """Compare the replicated, fault-tolerant all-reduce with an unreplicated one."""
    os.environ.update(OMPI_MCA_mpi_ft_enable="1")  # replication requires ULFM, even without failures
    measure_on(report, partial(rows, sizes=sizes, rounds=rounds, seconds=seconds), (), hosts, rate)
