"""Timed kernels, by a clock that wakes sleepers late."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from hpcdist.bench.harness import timed_kernels


@pytest.fixture
def clock(monkeypatch):
    """All that has passed."""
    passed = []
    monkeypatch.setattr(timed_kernels, "perf_counter", lambda: sum(passed))
    monkeypatch.setattr(timed_kernels, "sleep", lambda seconds: passed.append(seconds + 0.25))
    return passed


def test_late_wakings_do_not_add_up_but_work_between_kernels_does(clock):
    device = timed_kernels.Device()
    for _ in range(10):
        device.compute(1)
        device.wait(2)
        clock.append(0.5)
    assert sum(clock) == 10 * 3.5 + 0.25


def test_kernels_of_two_threads_take_turns(clock):
    device = timed_kernels.Device()
    device.compute(1)
    clock.clear()  # the other thread has come at the same time
    with ThreadPoolExecutor() as other:
        other.submit(device.compute, 2).result()
    assert sum(clock) == 3.25
