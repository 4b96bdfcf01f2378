"""The interval between background polls, on simulated links."""

import pytest

from hpcdist.util import backoff
from hpcdist.util.backoff import LONGEST_INTERVAL, SAMPLES_PER_PROBE, SHORTEST_INTERVAL, Pace, wait_until


def interval_after(pace, samples, seconds_per_step, polls_needed=0, nbytes=0):
    for _ in range(samples):
        pace.count(40, nbytes)
        pace.end_period(40 * max(seconds_per_step, polls_needed * pace.interval))
    return pace.interval


@pytest.mark.parametrize(("seconds", "interval"), [(2e-5, SHORTEST_INTERVAL), (4e-3, 2e-3), (1.0, LONGEST_INTERVAL)])
def test_interval_follows_the_time_of_a_step(seconds, interval):
    assert interval_after(Pace(2), 5, seconds) == pytest.approx(interval)


def test_large_step_on_a_fast_link_is_polled_often():
    assert interval_after(Pace(2), 5, 1e-2, nbytes=40 * (100 << 20)) == SHORTEST_INTERVAL


def test_transfers_that_wait_for_polls_do_not_make_them_ever_rarer():
    assert interval_after(Pace(2), 50, 1e-5, polls_needed=3) == pytest.approx(1.5 * SHORTEST_INTERVAL)


def test_interval_shrinks_at_once_and_grows_after_a_probe():
    pace = Pace(2)
    interval_after(pace, 5, 4e-3)
    assert interval_after(pace, 1, 1e-3) == pytest.approx(5e-4)
    assert interval_after(pace, 1, 8e-3) == pytest.approx(2e-3)
    assert interval_after(pace, SAMPLES_PER_PROBE, 8e-3) == pytest.approx(4e-3)


@pytest.mark.parametrize(("spins", "sleeps"), [(True, 0), (False, 3)])
def test_spinning_wait_never_sleeps(monkeypatch, spins, sleeps):
    naps = []
    monkeypatch.setattr(backoff, "sleep", naps.append)
    monkeypatch.setattr(backoff, "perf_counter", iter(range(100)).__next__)
    wait_until(iter([False] * 4 + [True]).__next__, spins)
    assert len(naps) == sleeps
