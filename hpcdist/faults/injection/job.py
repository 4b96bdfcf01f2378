"""What the ranks of `hpcdist faults run` do: add up numbers that all know, while some of them are hit."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.collectives.plan import Plan
from hpcdist.executor.bind import BoundProgram
from hpcdist.faults.injection.injector import SIGNALS
from hpcdist.faults.resilient import Resilient
from hpcdist.faults.retry import Group, ResilientPlan
from hpcdist.util import atomic_files

RECOVERY = -1  # in place of a step: while the others recover from the first loss
TIMES = 20  # sums that are timed


def numbers(rank: int, call: int, count: int) -> NDArray[np.int64]:
    """What a rank contributes: each element of each rank and call is another."""
    return (np.arange(count) * 1009 + rank * 65537 + call * 101).astype(np.int64)


def _hit(world: Group, plan: ResilientPlan, how: str, step: int) -> None:
    """Let this rank be hit in its next run, in a step of the schedule, or when others recover."""
    happen = partial(os.kill, os.getpid(), SIGNALS[how])
    if step == RECOVERY:
        world.shrink = happen  # type: ignore[method-assign]
    else:
        _insert(plan, step, happen)


def _insert(plan: ResilientPlan, step: int, function: Callable[[], object]) -> None:
    """Call a function before a step of a plan."""
    if bound := _program(plan):
        bound.insert(step, function)


def _program(plan: ResilientPlan) -> BoundProgram | None:
    """What a plan runs; None if that has no steps."""
    bound = getattr(plan.bound, "plan", plan.bound)
    return bound.bound if isinstance(bound, Plan) and isinstance(bound.bound, BoundProgram) else None


def _together(world: Group, values: Sequence[float], op: str) -> list[float]:
    """Numbers of all ranks that are left, combined."""
    combined = np.array(values, float)
    world.plan(combined, op)()
    return combined.tolist()


def main(path: str) -> None:
    """Add, lose ranks, and go on; the lowest rank that is left writes what came of it."""
    task = json.loads(Path(path).read_text())
    world, count = Resilient(MPI.COMM_WORLD), max(1, task["nbytes"] // 8)
    mine, wrong, recoveries = MPI.COMM_WORLD.rank, 0, []
    buffer = np.zeros(count, np.int64)
    for number, call in enumerate(task["calls"]):
        plan = world.plan(buffer, algorithm=call["algorithm"])
        buffer[:] = 0
        plan()  # which binds it
        if str(mine) in call["events"]:
            _hit(world, plan, *call["events"][str(mine)])
        buffer[:] = numbers(mine, number, count)
        before = len(world.ranks)
        plan()
        wrong += int((buffer != sum(numbers(rank, number, count) for rank in world.ranks)).sum())
        recoveries += [world.recovery_s] * (len(world.ranks) < before)
        plan.close()
    times = _slowed(world, buffer, task["calls"][-1]["algorithm"], *task["slow"]) if task["slow"] else (0.0, 0.0)
    (total,) = _together(world, [wrong], "sum")
    slowest = _together(world, recoveries, "max") if recoveries else []
    if mine == world.ranks[0]:
        result = {"wrong": int(total), "survivors": world.ranks, "recovery_s": slowest}
        result |= {"usual_s": times[0], "slow_s": times[1]}
        atomic_files.write_text(Path(task["out"]), json.dumps(result))


def _slowed(world: Group, buffer: NDArray, algorithm: str, rank: int, factor: float) -> tuple[float, float]:
    """Seconds of a sum, and of one in which a rank takes `factor` times as long for each step."""
    plan = world.plan(buffer, algorithm=algorithm)
    usual = _seconds(plan)
    if MPI.COMM_WORLD.rank == rank and (bound := _program(plan)):
        steps = len(bound.program.schedule.steps)
        for step in range(steps):
            _insert(plan, step, partial(time.sleep, (factor - 1) * usual / steps))
    return usual, _seconds(plan)


def _seconds(plan: ResilientPlan) -> float:
    """Of a run: the median of some."""
    taken = []
    for _ in range(TIMES):
        began = time.perf_counter()
        plan()
        taken.append(time.perf_counter() - began)
    return median(taken[1:])


if __name__ == "__main__":
    main(sys.argv[1])
