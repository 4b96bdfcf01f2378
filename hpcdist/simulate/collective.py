"""A schedule on a network: the messages and sums of all ranks as tasks, step by step."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import groupby

import numpy as np
from numpy.typing import NDArray

from hpcdist.schedule.ir import Rows, Schedule, Step
from hpcdist.simulate.network import Network
from hpcdist.simulate.workload import NONE, Outcome, Workload

Ints = NDArray[np.int64]
MANY = 5 * 10**6  # tasks, which take 2 GiB and 10 s
LAPS = 24  # steps after which a long run of equal ones has found its pace: more than ranks of a host, ...
MORE = 8  # ... and so many, to see what that is


class _Steps:
    """Adds steps, one by one: a rank goes on when all that it sends and receives in one has left and come."""

    def __init__(self, work: Workload, size: int, per_chunk: float, ranks: Ints) -> None:
        self.work, self.size, self.per_chunk, self.ranks = work, size, per_chunk, ranks
        self.ready = np.full(size, NONE)  # the task after which each can go on
        self.owed = np.zeros(size)  # s that a rank's processor has still to work for messages and sums
        self.going = [(np.zeros(0, np.int64), np.zeros(0, np.int64))]  # (ranks, messages that they wait for)

    def add(self, rows: Rows, what: str) -> None:
        """The messages of a step."""
        rows = rows.select(rows.src != rows.dst)
        if not len(rows):
            return
        topology, nbytes = self.work.network.topology, rows.count * self.per_chunk
        at_ends = topology.at_each_end(nbytes)
        self.owed += np.bincount(rows.src, at_ends, self.size)
        self.settle(what, rows.src)
        src, dst = self.ranks[rows.src], self.ranks[rows.dst]
        messages = self.work.send(what, src, dst, nbytes, after=[self.ready[rows.src]])
        self.owed += np.bincount(rows.dst, at_ends + topology.reducing * nbytes * rows.reduce, self.size)
        self.going += [(rows.src, messages), (rows.dst, messages)]

    def settle(self, what: str, ranks: Ints) -> None:
        """Let ranks wait for their messages, and do what they owe."""
        chosen = np.zeros(self.size, bool)
        chosen[ranks] = True
        to, messages = map(np.concatenate, zip(*self.going, strict=True))
        now = chosen[to]
        busy = chosen & ((self.owed > 0) | (np.bincount(to, minlength=self.size) > 0))
        each = np.flatnonzero(busy)
        if len(each):
            number = np.full(self.size, NONE)
            number[each] = self.work.compute(what, self.ranks[each], self.owed[each], after=[self.ready[each]])
            self.work.order(messages[now], number[to[now]])
            self.ready[each], self.owed[each] = number[each], 0.0
        self.going = [(to[~now], messages[~now])]


def add(work: Workload, schedule: Schedule, nbytes: float, ranks: Ints) -> None:
    """Add all that a schedule does for a buffer of `nbytes` bytes.

    Args:
        work: To add it to; its network has a place for each rank.
        schedule: What ranks do.
        nbytes: Of the buffer.
        ranks: Of the network, those that take part.
    """
    steps = _Steps(work, schedule.size, nbytes / schedule.chunks, ranks)
    for step in schedule.steps:
        steps.add(step.rows(), schedule.name)
    steps.settle(schedule.name, np.arange(schedule.size))


@dataclass(frozen=True)
class Simulated:
    """What a schedule takes [s], and what was played of it: all, or the beginning of each long run of equal steps."""

    seconds: float
    outcome: Outcome


def simulate(schedule: Schedule, nbytes: float, network: Network) -> Simulated:
    """Play a schedule on a network.

    If there are too many messages, those of long runs of steps of one pattern, such as a ring's, are played until they
    keep their pace, which then holds for the others.

    Raises:
        ValueError: there are still too many.
    """
    return together([(schedule, np.arange(schedule.size))], nbytes, network)


def together(groups: Sequence[tuple[Schedule, Ints]], nbytes: float, network: Network) -> Simulated:
    """The same for several groups of ranks at the same time, each with a schedule of its own."""
    cut = [_Cut(schedule) for schedule, _ in groups]
    ranks = [each for _, each in groups]

    def play(schedules: Sequence[Schedule]) -> Outcome:
        work = Workload(network)
        for schedule, each in zip(schedules, ranks, strict=True):
            add(work, schedule, nbytes, each)
        return work.play()

    if 2 * sum(each.messages() for each in cut) <= MANY:
        outcome = play([schedule for schedule, _ in groups])
        return Simulated(outcome.seconds, outcome)
    if 2 * sum(each.messages(LAPS) for each in cut) > MANY:
        schedule, messages = groups[0][0], sum(each.messages() for each in cut)
        raise ValueError(f"{schedule.name} on {schedule.size} ranks has {messages:.1e} messages: too many to play")
    outcome = play([each.shortened(LAPS) for each in cut])
    seconds = outcome.seconds
    for number in range(max(len(each.long) for each in cut)):  # groups go through their long runs side by side
        longer = play([each.shortened(LAPS, number) for each in cut]).seconds
        left = max(len(each.long[number]) for each in cut if number < len(each.long)) - LAPS
        seconds += (longer - outcome.seconds) / MORE * left
    return Simulated(seconds, outcome)


class _Cut:
    """A schedule in runs of steps that have one pattern."""

    def __init__(self, schedule: Schedule) -> None:
        self.schedule = schedule
        by_pattern = groupby(schedule.steps, lambda step: id(step) if step.pattern is None else step.pattern)
        self.runs = [[*steps] for _, steps in by_pattern]
        self.long = [steps for steps in self.runs if len(steps) > LAPS + MORE]

    def messages(self, most: int | None = None) -> int:
        """How many there are, with at most so many steps of each run."""
        return sum(len(steps[:most]) * len(steps[0].rows()) for steps in self.runs)

    def shortened(self, most: int, longer: int = -1) -> Schedule:
        """With at most so many steps of each long run, and some more of one of them."""
        steps: list[Step] = []
        for run in self.runs:
            more = MORE if 0 <= longer < len(self.long) and run is self.long[longer] else 0
            steps += run[: most + more] if run in self.long else run
        return replace(self.schedule, steps=steps)
