"""The per-rank program of `hpcdist faults run`: all-reduces with known results, while faults are injected."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.collectives.plan.plan import Plan
from hpcdist.collectives.run.host.bound import HostRun
from hpcdist.faults.injection.injector import SIGNALS
from hpcdist.faults.resilient import Resilient
from hpcdist.faults.retry import FaultTolerantGroup, ResilientPlan
from hpcdist.util import atomic_files

RECOVERY = -1  # special step number: during the recovery from the first failure
TIMES = 20  # number of timed all-reduces


def numbers(rank: int, call: int, count: int) -> NDArray[np.int64]:
    """Return a rank's test input, whose values depend on the rank, the call number and the element index."""
    return (np.arange(count) * 1009 + rank * 65537 + call * 101).astype(np.int64)


def _arm_fault(world: FaultTolerantGroup, plan: ResilientPlan, how: str, step: int) -> None:
    """Make this rank kill or stop itself at `step` of the plan's next run, or during recovery if `step` is -1."""
    inject = partial(os.kill, os.getpid(), SIGNALS[how])
    if step == RECOVERY:
        world.shrink = inject  # type: ignore[method-assign]
    elif bound := _program(plan):
        bound.insert(step, inject)


def _program(plan: ResilientPlan) -> HostRun | None:
    """Return the executor program inside a fault-tolerant plan, so that faults can be inserted between its steps.

    Return None if the plan does not execute a schedule step by step.
    """
    bound = getattr(plan.bound, "plan", plan.bound)
    return bound.bound if isinstance(bound, Plan) and isinstance(bound.bound, HostRun) else None


def _allreduce(world: FaultTolerantGroup, values: Sequence[float], op: str) -> list[float]:
    """Reduce `values` element-wise over the surviving ranks."""
    combined = np.array(values, float)
    world.plan(combined, op)()
    return combined.tolist()


def main(path: str) -> None:
    """Run the all-reduces and inject the faults that the JSON file at `path` describes, on this rank.

    The lowest surviving rank writes the outcome to the output file that the JSON names.
    """
    task = json.loads(Path(path).read_text())
    world, count = Resilient(MPI.COMM_WORLD), max(1, task["nbytes"] // 8)
    mine, wrong, recoveries = MPI.COMM_WORLD.rank, 0, []
    buffer = np.zeros(count, np.int64)
    for number, call in enumerate(task["calls"]):
        plan = world.plan(buffer, algorithm=call["algorithm"])
        buffer[:] = 0
        plan()  # the first run binds the plan
        if str(mine) in call["events"]:
            _arm_fault(world, plan, *call["events"][str(mine)])
        buffer[:] = numbers(mine, number, count)
        before = len(world.ranks)
        plan()
        wrong += int((buffer != sum(numbers(rank, number, count) for rank in world.ranks)).sum())
        recoveries += [world.recovery_s] * (len(world.ranks) < before)
        plan.close()
    times = _slowed(world, buffer, task["calls"][-1]["algorithm"], *task["slow"]) if task["slow"] else (0.0, 0.0)
    (total,) = _allreduce(world, [wrong], "sum")
    slowest = _allreduce(world, recoveries, "max") if recoveries else []
    if mine == world.ranks[0]:
        result = {"wrong": int(total), "survivors": world.ranks, "recovery_s": slowest}
        result |= {"usual_s": times[0], "slow_s": times[1]}
        atomic_files.write_text(Path(task["out"]), json.dumps(result))


def _slowed(
    world: FaultTolerantGroup, buffer: NDArray, algorithm: str, rank: int, factor: float
) -> tuple[float, float]:
    """Return the all-reduce time in seconds, without and with `rank` taking `factor` times as long per step."""
    plan = world.plan(buffer, algorithm=algorithm)
    usual = _seconds(plan)
    if MPI.COMM_WORLD.rank == rank and (bound := _program(plan)):
        steps = len(bound.program.code.schedule.steps)
        for step in range(steps):
            bound.insert(step, partial(time.sleep, (factor - 1) * usual / steps))
    return usual, _seconds(plan)


def _seconds(plan: ResilientPlan) -> float:
    """Return the median time of one run of the plan, in seconds."""
    taken = []
    for _ in range(TIMES):
        began = time.perf_counter()
        plan()
        taken.append(time.perf_counter() - began)
    return median(taken[1:])


if __name__ == "__main__":
    main(sys.argv[1])
