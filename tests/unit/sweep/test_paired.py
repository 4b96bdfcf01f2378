"""`paired` and `whole_jobs`, on a clock that only the cases advance."""

from functools import partial
from types import SimpleNamespace

import pytest

from hpcdist.sweep import timing

ALONE = SimpleNamespace(Barrier=lambda: None, allgather=lambda value: [value])


class Clock:
    def __init__(self):
        self.now = 0.0
        self.calls = []

    def call(self, name, seconds):
        self.now += seconds
        self.calls.append(name)
        return name

    def cases(self, **seconds):
        return {name: partial(self.call, name, each) for name, each in seconds.items()}


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(timing, "perf_counter", lambda: clock.now)
    return clock


def test_cases_alternate_and_only_finish_is_timed_with_them(clock):
    before, finish = lambda name: clock.call(name.upper(), 100), partial(clock.call, ".", 0.5)
    times = timing.paired(ALONE, clock.cases(a=1, b=2), 3, fill=0, before=before, finish=finish)
    assert "".join(clock.calls) == "Aa.Bb." + "Bb.Aa." + "Bb.Aa."
    assert {name: [*each] for name, each in times.items()} == {"a": [1.5] * 3, "b": [2.5] * 3}


def test_a_short_call_is_repeated_to_fill_its_sample(clock):
    times = timing.paired(ALONE, clock.cases(a=1, b=8), 1, fill=4)
    assert "".join(clock.calls).endswith("baaaab")
    assert {name: [*each] for name, each in times.items()} == {"a": [1], "b": [8]}


def test_the_slowest_rank_counts(clock):
    comm = SimpleNamespace(Barrier=lambda: None, allgather=lambda value: [value, 3 * value])
    assert [*timing.paired(comm, clock.cases(a=1), 1, fill=0)["a"]] == [3]


@pytest.mark.parametrize(("seconds", "rounds"), [(0, timing.LEAST_SAMPLES), (4.5, 5), (100, 9)])
def test_no_round_begins_after_the_time_limit(clock, seconds, rounds):
    assert len(timing.paired(ALONE, clock.cases(a=1), 9, seconds, fill=0)["a"]) == rounds


def test_whole_jobs_alternate_and_keep_their_results(clock):
    assert timing.whole_jobs(clock.cases(a=1, b=2), 2) == {"a": [(1, "a")] * 2, "b": [(2, "b")] * 2}
    assert "".join(clock.calls) == "abba"
