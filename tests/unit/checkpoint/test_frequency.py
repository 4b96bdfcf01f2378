"""When a run saves: the default, fixed intervals, overhead budgets and Young's interval, with a fake clock."""

import math
from types import SimpleNamespace

import pytest

from hpcdist.checkpoint import frequency as module
from hpcdist.checkpoint.frequency import Frequency


@pytest.fixture
def saves(monkeypatch):
    """Return a function that lists the steps at which a run saves."""
    clock = SimpleNamespace(now=1000.0)
    monkeypatch.setattr(module, "time", SimpleNamespace(perf_counter=lambda: clock.now))

    def simulate(frequency, steps, begin=0, seconds=lambda step: 1.0, cost=0.0, commit=None):
        frequency.begin(begin)
        saved = []
        for step in range(begin + 1, steps + 1):
            clock.now += seconds(step)
            frequency.is_time = frequency.has_elapsed
            if frequency.due(step):
                with frequency.saving(step, SimpleNamespace(last=commit and SimpleNamespace(total=commit))):
                    clock.now += cost
                saved.append(step)
        return saved

    return simulate


def test_a_fixed_interval_has_the_same_steps_after_a_resume(saves):
    assert saves(Frequency(every=4), 14, seconds=lambda step: 100) == [4, 8, 12]
    assert saves(Frequency(every=4), 14, begin=6) == [8, 12]


def test_the_default_saves_early_and_then_once_a_minute(saves):
    assert saves(Frequency(), 200) == [10, 70, 130, 190]
    assert saves(Frequency(), 200, begin=99) == [109, 169]


def test_the_default_follows_the_clock_if_the_steps_slow_down(saves):
    assert saves(Frequency(), 26, seconds=lambda step: 30 if step > 20 else 0.001) == [10, 22, 24, 26]
    assert saves(Frequency(), 3, seconds=lambda step: 100) == [1, 2, 3]


@pytest.mark.parametrize("cost", [0.5, 8, 100])
def test_the_default_spends_at_most_a_hundredth_of_the_time(saves, cost):
    first, second, *_ = saves(Frequency(), 20_000, cost=cost)
    assert second - first == math.ceil(max(100 * cost, math.sqrt(2 * cost * 86400)))


def test_a_save_does_not_begin_before_the_last_is_committed(saves):
    assert saves(Frequency(), 250, commit=100) == [10, 110, 210]


@pytest.mark.parametrize("seconds", [0.001, 100])
def test_fixed_steps_do_not_depend_on_the_time_or_on_a_resume(saves, seconds):
    assert saves(Frequency(is_fixed=True), 1200, seconds=lambda step: seconds) == [10, 500, 1000]
    assert saves(Frequency(is_fixed=True), 1200, begin=10) == [500, 1000]
    assert saves(Frequency(is_fixed=True), 1200, begin=500) == [1000]
    assert saves(Frequency(is_fixed=True), 1200, begin=17) == [27, 500, 1000]  # after a stop


@pytest.mark.parametrize("is_fixed", [False, True])
def test_saving_can_be_turned_off(saves, is_fixed):
    assert saves(Frequency(math.inf, is_fixed=is_fixed), 1200) == []


def test_checkpoints_stay_within_their_budget(saves):
    assert saves(Frequency(budget=0.5), 200, seconds=lambda step: 2, cost=100) == [10, 110]
    assert saves(Frequency(budget=0.25), 20, cost=1) == [10, 14, 18]


@pytest.mark.parametrize(("cost", "mtbf"), [(1.0, 3600.0), (30.0, 86400.0)])
def test_young_interval_minimizes_lost_time(cost, mtbf):
    def lost(interval):
        return cost / interval + interval / 2 / mtbf  # time spent saving, plus recomputation

    best = Frequency(mtbf=mtbf).interval(cost)
    assert best == pytest.approx(math.sqrt(2 * cost * mtbf))
    assert lost(best) < min(lost(0.9 * best), lost(1.1 * best))


def test_budget_sets_a_lower_limit_on_the_mtbf_interval():
    assert Frequency(budget=0.001, mtbf=10.0).interval(1.0) == pytest.approx(1000.0)
    assert Frequency(budget=0.5, mtbf=1e6).interval(1.0) == pytest.approx(math.sqrt(2e6))
