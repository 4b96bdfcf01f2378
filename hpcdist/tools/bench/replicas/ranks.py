"""MPI program of `hpcdist bench replicas`: time the replicated, fault-tolerant all-reduce against a plain one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import numpy as np
from mpi4py import MPI

import hpcdist
from hpcdist.faults.replication.traffic import traffic
from hpcdist.schedule.cost import Model, count, predict
from hpcdist.sweep.model import fit
from hpcdist.sweep.timing import sample
from hpcdist.tools.bench.harness import rank_results
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.harness.sampling import rounds, slowest, until
from hpcdist.tools.bench.replicas.report import CHECKSUMS, DATA, PLAIN, WAYS, Part, ReplicationResult
from hpcdist.util.sampling import Spread

CALLS = 5  # consecutive calls per sample, to use up the burst allowance of rate-limited links


def work(
    found: ResultCollector[Part], sizes: tuple[int, ...], algorithm: str, replicas: int, most: int, seconds: float
) -> None:
    """Time the replicated and the plain all-reduce at each buffer size, and compare with the cost model. Collective."""
    comm = found.comm
    worlds = {variant: hpcdist.Replicated(comm, replicas, by_data=variant == DATA) for variant in (CHECKSUMS, DATA)}
    world = worlds[CHECKSUMS]
    is_first = comm.rank == world.groups[world.group][0]
    alone = MPI.Intracomm(comm.Split(0 if is_first else MPI.UNDEFINED, world.group))
    model = comm.bcast(fit(alone, range(alone.size)) if is_first else None)

    def measure(nbytes: int, left: int) -> Iterator[ReplicationResult]:
        array = np.zeros(nbytes // 4, np.float32)  # zeros stay zeros under repeated in-place sums
        plans: dict[str, Callable[[], object]] = {
            variant: each.plan(array, algorithm=algorithm) for variant, each in worlds.items()
        }
        plans[PLAIN] = hpcdist.plan(alone, array, algorithm=algorithm) if is_first else lambda: None
        cases = {variant: partial(_seconds, comm, plans[variant]) for variant in WAYS}
        times = rounds(cases, until(comm, 3, most, seconds / left))
        for variant in WAYS:
            ratio = Spread.of([one / plain for one, plain in zip(times[variant], times[PLAIN], strict=True)])
            yield ReplicationResult(
                variant, nbytes, Spread.of(times[variant]), ratio, *_predicted(variant, world.size, nbytes, model)
            )

    def _predicted(variant: str, size: int, nbytes: int, model: Model) -> tuple[float, int]:
        """Return the predicted seconds of an all-reduce `variant`, and the bytes that its busiest rank sends."""
        schedule = hpcdist.algorithms.allreduce(algorithm, size)
        if variant != PLAIN:
            schedule = traffic(schedule, replicas, variant == DATA)
        counts = count(schedule)
        return predict(schedule, nbytes, model), int(counts.sent_bytes(nbytes, schedule.chunks).max())

    found.sizes(sizes, measure)


def _seconds(comm: MPI.Intracomm, called: Callable[[], object]) -> float:
    """Return the seconds per call of `called` on the slowest rank. Collective over `comm`."""
    return slowest(comm, sample(comm, called, CALLS))[0]


if __name__ == "__main__":
    rank_results.main(work, Part)
