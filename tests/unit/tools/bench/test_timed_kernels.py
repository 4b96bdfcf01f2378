"""Timed kernels, tested with a fake clock whose `sleep` always oversleeps."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from hpcdist.tools.bench.harness import timed_kernels


@pytest.fixture
def clock(monkeypatch):
    """Install the fake clock and return its list of elapsed intervals."""
    passed = []
    monkeypatch.setattr(timed_kernels, "perf_counter", lambda: sum(passed))
    monkeypatch.setattr(timed_kernels, "sleep", lambda seconds: passed.append(seconds + 0.25))
    return passed


def test_oversleeping_does_not_accumulate_but_work_between_kernels_does(clock):
    device = timed_kernels.Device()
    for _ in range(10):
        device.compute(1)
        device.wait(2)
        clock.append(0.5)
    assert sum(clock) == 10 * 3.5 + 0.25


def test_kernels_from_two_threads_are_serialized(clock):
    device = timed_kernels.Device()
    device.compute(1)
    clock.clear()  # the other thread submits at the same time
    with ThreadPoolExecutor() as other:
        other.submit(device.compute, 2).result()
    assert sum(clock) == 3.25
