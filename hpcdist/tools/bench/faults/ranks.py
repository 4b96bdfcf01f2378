"""MPI program of `hpcdist bench faults`: time all-reduces with and without each fault-tolerance feature."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from functools import partial

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

import hpcdist
from hpcdist.collectives.call.calls import plan_bucket
from hpcdist.collectives.run.host.arguments import PENDING
from hpcdist.collectives.run.host.bound import HostRun
from hpcdist.tools.bench.faults.report import EVEN, RING, SEEN, SHADOW, SLOW, SPARING, WITH, WITHOUT, FaultResult, Part
from hpcdist.tools.bench.harness import rank_results
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.harness.sampling import rounds, together

COMPUTE = 0.05  # compute seconds per step in the shadow-rank benchmark
Calls = Mapping[str, Callable[[], object]]


def shadow(comm: MPI.Intracomm, buffer: NDArray) -> Calls:
    """Return two simulated training steps to compare, with and without a shadow rank. Collective over `comm`.

    A shadow rank, here the last one, receives the reduced gradients so that it can write checkpoints.
    """
    works = comm.rank < comm.size - 1
    workers = MPI.Intracomm(comm.Split(works, comm.rank))

    def step(add: Callable[[], object]) -> None:
        time.sleep(COMPUTE)
        add()

    return {
        WITH: partial(step, plan_bucket(comm, buffer, "allreduce", "shadowed:ring", may_have_shadow=True)),
        WITHOUT: partial(step, hpcdist.plan(workers, buffer, algorithm=RING)) if works else bool,
    }


def slow(comm: MPI.Intracomm, buffer: NDArray) -> Calls:
    """Return the all-reduces to compare when the last host has a slow link. Collective over `comm`.

    These are a plain ring, the straggler-aware algorithm, and a baseline ring without the slow host. The baseline's
    buffer is scaled so that each host sends as many bytes as in a full ring.
    """
    size, last = comm.size, comm.size - 1
    others = MPI.Intracomm(comm.Split(comm.rank == last, comm.rank))
    as_many = np.zeros(round(buffer.size * (size - 1) / size * (size - 1) / (size - 2)), buffer.dtype)
    return {
        EVEN: hpcdist.plan(others, as_many, algorithm=RING) if comm.rank < last else bool,
        RING: hpcdist.plan(comm, buffer, algorithm=RING),
        SPARING: hpcdist.plan(comm, buffer, algorithm=f"{SPARING}:{last}"),
    }


def seen(comm: MPI.Intracomm, buffer: NDArray) -> Calls:
    """Return two all-reduces to compare, with and without progress tracking for hang detection. Collective over `comm`.

    The second calls the plan's engine directly, which the watchdog does not see.
    """
    plan = hpcdist.plan(comm, buffer, algorithm=RING)
    assert isinstance(plan.bound, HostRun)
    engine = plan.bound._executor.engine

    def finish(code: int) -> None:
        while code == PENDING:
            code = engine.resume(True)

    return {WITHOUT: partial(engine.run, finish), WITH: plan}


MAKE = {SHADOW: shadow, SLOW: slow, SEEN: seen}


def work(found: ResultCollector[Part], what: str, nbytes: int, sums: int, turns: int) -> None:
    """Measure the cost of one fault-tolerance feature, selected by `what`. Collective.

    `what` is "shadow" (an extra rank that writes checkpoints), "slow" (all-reduce with one slow host) or "seen"
    (progress tracking). Each variant is timed for `turns` rounds of `sums` all-reduces.
    """
    comm = found.comm

    def together_all(call: Callable[[], object]) -> float:
        return together(comm, lambda: [call() for _ in range(sums)]) / sums

    calls = {name: partial(together_all, call) for name, call in MAKE[what](comm, np.zeros(nbytes // 4, "f4")).items()}
    for name, times in rounds(calls, range(turns)).items():
        found.part.rows += [FaultResult(name, seconds) for seconds in times]
    found.write()


if __name__ == "__main__":
    rank_results.main(work, Part)
