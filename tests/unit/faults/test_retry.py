"""Ranks fail in any step of any algorithm, and during recovery; the surviving ranks get the correct sum."""

import random
from itertools import islice

import numpy as np
import pytest
from support.matrix import WHOLE
from support.mortal_threads import run

from hpcdist import algorithms
from hpcdist.faults.retry import ResilientPlan

NAMES = [name for name in algorithms.ALLREDUCE if name != "hierarchical"]
COUNT = 23


def numbers(rank):
    return np.arange(COUNT) * 1009 + rank * 65537


def outlive(size, name, lost, step, second=None):
    """All-reduce while `lost` fails in `step` and `second` in recovery; return {rank: (sum, surviving ranks)}."""

    def main(group):
        buffer = np.zeros(COUNT, np.int64)
        plan = ResilientPlan(group, buffer, algorithm=name)
        plan()
        if group.me == lost:
            plan.bound.insert(step, group.die)
        if group.me == second:
            group.shrink = group.die
        buffer[:] = numbers(group.me)
        plan()
        return buffer, group.ranks

    return run(size, main)


def see(size, name, lost, step, second=None):
    found = outlive(size, name, lost, step, second)
    left = [rank for rank in range(size) if rank not in (lost, second)]
    assert sorted(found) == left
    for total, ranks in found.values():
        assert ranks == left
        np.testing.assert_array_equal(total, sum(map(numbers, left)))


def cases(sizes):
    for size in sizes:
        for name in NAMES:
            steps = len(algorithms.allreduce(name, size).steps)
            yield from ((size, name, lost, step) for lost in range(size) for step in range(steps + 1))


@pytest.mark.sampled
@pytest.mark.parametrize("name", NAMES)
def test_rank_failure_in_sampled_steps_is_tolerated(name):
    drawn = random.Random(name).sample([case for case in cases([3, 5, 8]) if case[1] == name], 6)
    for size, _, lost, step in drawn:
        see(size, name, lost, step)
        see(size, name, lost, step, second=(lost + 1 + step % (size - 1)) % size)


@pytest.mark.sampled
@pytest.mark.long
@pytest.mark.limit(1200)
@pytest.mark.parametrize("size", range(3, 9))
def test_failure_of_each_rank_in_each_step_is_tolerated(size):
    for _, name, lost, step in islice(cases([size]), 0, None, 1 if WHOLE else 8):
        see(size, name, lost, step, second=(lost + 1) % size if (lost + step) % 2 else None)
