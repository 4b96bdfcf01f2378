"""The sweep times warm calls. The clock here counts calls, and charges more for one that follows another case."""

from functools import partial

import numpy as np
import pytest
from mpi4py import MPI

from hpcdist.sweep import model, timing
from hpcdist.sweep.measure import Bench, Case, Point
from hpcdist.sweep.timing import SamplingBudget

TICK = 2**-10
POINT = Point(4, np.dtype("float32"), "sum")


class Clock:
    def __init__(self):
        self.now = 0.0
        self.queued = 0.0
        self.calls = []

    def enqueue(self, name, seconds=TICK):
        self.queued += seconds if self.calls[-1:] == [name] else 3 * seconds
        self.calls.append(name)

    def finish(self):
        self.now += self.queued
        self.queued = 0.0

    def call(self, name, seconds=TICK):
        self.enqueue(name, seconds)
        self.finish()


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(timing, "perf_counter", lambda: clock.now)
    return clock


@pytest.mark.parametrize("mode", ["pipelined", "barrier"])
def test_every_sample_is_warm_and_within_the_budget(clock, mode):
    cases = [
        Case("blocking", "in_place", partial(clock.call, "blocking")),
        Case("enqueued", "in_place", partial(clock.enqueue, "enqueued"), finish=clock.finish),
        Case("ping-pong", "in_place", partial(clock.call, "ping-pong", 2 * TICK), pair=(0, 1)),
    ]
    budget = SamplingBudget(mode, samples=5, seconds=20 * TICK)
    with Bench(MPI.COMM_SELF, POINT, []) as bench:
        bench.time(cases, budget)
    for case in cases:
        assert set(case.times) == {TICK}
        assert clock.calls.count(case.algorithm) == budget.warmup + 20


def test_a_long_call_gets_no_untimed_one(clock):
    case = Case("long", "in_place", partial(clock.call, "long", 1.0))
    with Bench(MPI.COMM_SELF, POINT, []) as bench:
        bench.time([case], SamplingBudget(warmup=1))
    assert len(clock.calls) == 1 + len(case.times)


def test_the_cost_model_is_fitted_to_warm_calls(clock):
    assert model._seconds(MPI.COMM_SELF, [partial(clock.call, name) for name in "abc"]) == [TICK] * 3


def test_the_few_samples_of_a_slow_case_are_spread_over_all_rounds(clock):
    fast = Case("fast", "in_place", partial(clock.call, "fast"), samples=18, iterations=1)
    slow = Case("slow", "in_place", partial(clock.call, "slow"), samples=3, iterations=1)
    with Bench(MPI.COMM_SELF, POINT, []) as bench:
        taken = [len(slow.times) for _ in bench.rounds([fast, slow])]
    assert [taken.index(count) for count in (1, 2, 3)] == [2, 8, 14]
    assert (len(fast.times), len(slow.times)) == (18, 3)
