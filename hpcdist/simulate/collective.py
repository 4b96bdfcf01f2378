"""Simulate a schedule at flow level: each message is a continuous flow that shares link bandwidth with others."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import groupby

import numpy as np

from hpcdist.schedule.ir import Ints, Rows, Schedule, Step
from hpcdist.simulate.network import Network
from hpcdist.simulate.workload import NONE, Outcome, Workload

MAX_TASKS = 5 * 10**6  # task limit; this many take about 2 GiB and 10 s to simulate
WARMUP_STEPS = 24  # steps until a run of identical steps reaches steady state; more than the ranks per host
MORE = 8  # additional steps simulated to measure the steady-state time per step


class _Steps:
    """Converts the steps of a schedule into simulator tasks.

    A rank starts its next step when all its sends and receives have completed.
    """

    def __init__(self, work: Workload, size: int, per_chunk: float, ranks: Ints) -> None:
        self.work, self.size, self.per_chunk, self.ranks = work, size, per_chunk, ranks
        self.ready = np.full(size, NONE)  # the task that each rank must finish before it continues
        self.owed = np.zeros(size)  # pending processor time per rank for messages and reductions [s]
        self.going = [(np.zeros(0, np.int64), np.zeros(0, np.int64))]  # (ranks, messages in flight that they await)
        if call := work.network.topology.call:
            self.ready = work.compute("call", ranks, call)

    def add(self, rows: Rows, what: str) -> None:
        """Add simulator tasks for the transfers (`rows`) of one schedule step. `what` is their label in reports."""
        rows = rows.select(rows.src != rows.dst)
        if not len(rows):
            return
        topology, nbytes = self.work.network.topology, rows.count * self.per_chunk
        at_ends = topology.at_each_end(nbytes)
        self.owed += np.bincount(rows.src, at_ends, self.size)
        self.settle(what, rows.src)
        src, dst = self.ranks[rows.src], self.ranks[rows.dst]
        messages = self.work.send(what, src, dst, nbytes, after=[self.ready[rows.src]], reduce=rows.reduce)
        afterwards = 0.0 if topology.fused else topology.reducing * nbytes * rows.reduce
        self.owed += np.bincount(rows.dst, at_ends + afterwards, self.size)
        self.going += [(rows.src, messages), (rows.dst, messages)]

    def settle(self, what: str, ranks: Ints) -> None:
        """Add tasks in which `ranks` wait for their outstanding messages, then spend CPU time on processing them."""
        chosen = np.zeros(self.size, bool)
        chosen[ranks] = True
        to, messages = map(np.concatenate, zip(*self.going, strict=True))
        now = chosen[to]
        busy = chosen & ((self.owed > 0) | (np.bincount(to, minlength=self.size) > 0))
        active = np.flatnonzero(busy)
        if len(active):
            number = np.full(self.size, NONE)
            number[active] = self.work.compute(what, self.ranks[active], self.owed[active], after=[self.ready[active]])
            self.work.order(messages[now], number[to[now]])
            self.ready[active], self.owed[active] = number[active], 0.0
        self.going = [(to[~now], messages[~now])]


def add(work: Workload, schedule: Schedule, nbytes: float, ranks: Ints) -> None:
    """Add the messages and reductions of a schedule to a workload (the task graph that the simulator runs).

    Args:
        work: The workload to extend.
        schedule: The schedule to simulate.
        nbytes: Buffer size in bytes.
        ranks: The network rank that acts as each rank of the schedule.
    """
    steps = _Steps(work, schedule.size, nbytes / schedule.chunks, ranks)
    for step in schedule.steps:
        steps.add(step.rows(), schedule.name)
    steps.settle(schedule.name, np.arange(schedule.size))


@dataclass(frozen=True)
class Simulated:
    """The predicted time of a schedule in seconds, and the simulation that it is based on.

    In a large schedule, only the beginning of each long sequence of identical steps is simulated. `outcome` then covers
    only those steps, while `seconds` also includes the extrapolated rest.
    """

    seconds: float
    outcome: Outcome


def simulate(schedule: Schedule, nbytes: float, network: Network) -> Simulated:
    """Predict the time of a schedule for a buffer of `nbytes` bytes by simulating it on `network`.

    A schedule with very many messages is shortened: a long sequence of identical steps (as in a ring) is simulated
    until it reaches steady state, and the time of its remaining steps is extrapolated.

    Raises:
        ValueError: If there are too many messages even with extrapolation.
    """
    return together([(schedule, np.arange(schedule.size))], nbytes, network)


def together(groups: Sequence[tuple[Schedule, Ints]], nbytes: float, network: Network) -> Simulated:
    """Predict the time of several collectives that run concurrently and compete for the links of one network.

    Each entry of `groups` is a schedule and the ranks of the network that run it.
    """
    cut = [_StepRuns(schedule) for schedule, _ in groups]
    ranks = [members for _, members in groups]

    def simulate_together(schedules: Sequence[Schedule]) -> Outcome:
        work = Workload(network)
        for schedule, members in zip(schedules, ranks, strict=True):
            add(work, schedule, nbytes, members)
        return work.simulate()

    if 2 * sum(runs.messages() for runs in cut) <= MAX_TASKS:
        outcome = simulate_together([schedule for schedule, _ in groups])
        return Simulated(outcome.seconds, outcome)
    if 2 * sum(runs.messages(WARMUP_STEPS) for runs in cut) > MAX_TASKS:
        schedule, messages = groups[0][0], sum(runs.messages() for runs in cut)
        raise ValueError(
            f"{schedule.name} on {schedule.size} ranks has {messages:.1e} messages: too many to simulate; use fewer "
            "ranks"
        )
    outcome = simulate_together([runs.shortened(WARMUP_STEPS) for runs in cut])
    seconds = outcome.seconds
    for number in range(max(len(runs.long) for runs in cut)):  # the groups' long runs are concurrent
        longer = simulate_together([runs.shortened(WARMUP_STEPS, number) for runs in cut]).seconds
        left = max(len(runs.long[number]) for runs in cut if number < len(runs.long)) - WARMUP_STEPS
        seconds += (longer - outcome.seconds) / MORE * left
    return Simulated(seconds, outcome)


def simulated_size(schedule: Schedule) -> tuple[int, int]:
    """Return (messages, steps) that the simulator must process for a schedule, for checking size limits.

    Only the beginning of each long sequence of identical steps is counted, because the rest is extrapolated.
    """
    cut = _StepRuns(schedule)
    return cut.messages(WARMUP_STEPS), sum(len(run[:WARMUP_STEPS]) for run in cut.runs)


class _StepRuns:
    """A schedule split into sequences of consecutive steps that have the same senders, receivers and message sizes.

    Long sequences, as in a ring, can be shortened for simulation and their time extrapolated.
    """

    def __init__(self, schedule: Schedule) -> None:
        self.schedule = schedule
        by_pattern = groupby(schedule.steps, lambda step: id(step) if step.pattern is None else step.pattern)
        self.runs = [[*steps] for _, steps in by_pattern]
        self.long = [steps for steps in self.runs if len(steps) > WARMUP_STEPS + MORE]

    def messages(self, most: int | None = None) -> int:
        """Return the schedule's number of messages, counting at most `most` steps of each sequence of equal steps."""
        return sum(len(steps[:most]) * len(steps[0].rows()) for steps in self.runs)

    def shortened(self, most: int, longer: int = -1) -> Schedule:
        """Return the schedule with each long sequence of identical steps cut to `most` steps.

        The long sequence with index `longer` keeps a few extra steps, so that the caller can measure its time per step.
        """
        steps: list[Step] = []
        for run in self.runs:
            more = MORE if 0 <= longer < len(self.long) and run is self.long[longer] else 0
            steps += run[: most + more] if run in self.long else run
        return replace(self.schedule, steps=steps)
