"""The sampling budget of a sweep, including longer samples on links that allow bursts."""

from dataclasses import replace

import pytest
from mpi4py import MPI
from sweep_records import pair

from hpcdist.schedule import cost
from hpcdist.sweep import limits, model
from hpcdist.sweep.timing import SamplingBudget

WORLD = MPI.COMM_WORLD


@pytest.mark.parametrize(
    ("effort", "operation", "shares"),
    [
        (SamplingBudget(samples=20, iterations=20, seconds=0.1), 1e-6, (20, 20)),
        (SamplingBudget(samples=20, iterations=20, seconds=0.1), 1e-3, (20, 4)),
        (SamplingBudget(samples=20, iterations=20, seconds=0.1), 0.01, (5, 1)),
        (SamplingBudget(samples=20, iterations=20, seconds=5), 0.5, (10, 1)),
        (SamplingBudget(samples=20, iterations=20, seconds=0.1), 10, (3, 1)),
        (SamplingBudget(samples=2, iterations=1, seconds=0.1), 10, (2, 1)),
        (SamplingBudget(samples=20, iterations=20, seconds=0.2, least=0.08), 4e-3, (3, 20)),
        (SamplingBudget(samples=20, iterations=20, seconds=0.2, least=0.08), 0.01, (3, 8)),
        (SamplingBudget(samples=20, iterations=20, seconds=0.2, least=0.08), 1e-4, (3, 800)),
        (SamplingBudget(samples=20, iterations=1, seconds=0.2, least=0.08), 4e-3, (3, 20)),
        (SamplingBudget(samples=2, iterations=20, seconds=0.2, least=0.08), 4e-3, (2, 20)),
        (SamplingBudget("barrier", samples=20, iterations=20, seconds=0.1), 1e-3, (50, 1)),
    ],
)
def test_the_effort_is_bounded(effort, operation, shares):
    assert effort.divide(operation) == shares


def test_call_time_is_extrapolated_from_the_two_largest_sizes():
    records = [*pair(nbytes=8, us=(9.0, 9.0)), *pair(nbytes=1000, us=(50.0, 10.0)), *pair(nbytes=2000, us=(30.0, 40.0))]
    assert limits.extrapolate_seconds(records, 4000) == pytest.approx(70e-6)
    assert limits.extrapolate_seconds(records, 2000) == pytest.approx(30e-6)
    assert limits.extrapolate_seconds(records[:2], 4000) == pytest.approx(9e-6)
    assert limits.extrapolate_seconds([], 4000) == 0


def test_a_case_far_over_the_time_limit_is_skipped_with_the_limit_it_needs():
    effort = SamplingBudget(samples=20, seconds=0.5, warmup=3)
    assert limits.problem(10.4 / 7, effort) is None
    assert limits.problem(2.0, effort) == (
        "it needs at least 7 calls of about 2 s each; use --time-limit 14 to measure it"
    )
    assert limits.problem(2.0, replace(effort, seconds=14)) is None
    assert limits.problem(2.0, replace(effort, warmup=1, samples=1)) is None


class Bucket:
    """A simulated link with a token bucket."""

    alpha, beta = 1e-4, 8e-9

    def __init__(self, burst, burst_beta, nbytes):
        self.burst, self.burst_beta, self.nbytes = burst, burst_beta, nbytes

    def seconds(self):
        fast = min(self.nbytes, self.burst / (1 - self.burst_beta / self.beta))
        return self.alpha + fast * self.burst_beta + (self.nbytes - fast) * self.beta

    def free(self):
        pass


@pytest.mark.parametrize("burst_beta", [0.0, 1e-9, 3e-9])
@pytest.mark.parametrize("burst", [1e5, 1 << 18, 5e5])
def test_bursts_are_found(monkeypatch, burst, burst_beta):
    monkeypatch.setattr(model, "_forwarding_program", lambda comm, steps, nbytes: Bucket(burst, burst_beta, nbytes))
    monkeypatch.setattr(model, "sample", lambda comm, messages, calls: messages.seconds())
    assert model.fit_burst(WORLD, Bucket.alpha, Bucket.beta, model.LARGE) == pytest.approx((burst, burst_beta))


@pytest.mark.parametrize(("burst", "burst_beta"), [(0, 0), (1e4, 1e-9), (1 << 20, 5e-9)])
def test_a_negligible_burst_is_reported_as_none(monkeypatch, burst, burst_beta):
    monkeypatch.setattr(model, "_forwarding_program", lambda comm, steps, nbytes: Bucket(burst, burst_beta, nbytes))
    monkeypatch.setattr(model, "sample", lambda comm, messages, calls: messages.seconds())
    assert model.fit_burst(WORLD, Bucket.alpha, Bucket.beta, model.LARGE) == (0, 0)


def test_a_latency_that_was_measured_under_load_is_not_taken_for_a_burst(monkeypatch):
    monkeypatch.setattr(model, "_forwarding_program", lambda comm, steps, nbytes: Bucket(0, 0, nbytes))
    monkeypatch.setattr(model, "sample", lambda comm, messages, calls: messages.seconds())
    assert model.fit_burst(WORLD, 100 * Bucket.alpha, Bucket.beta, model.LARGE) == (0, 0)


def test_samples_are_lengthened_for_bursts_only_when_bandwidth_bound():
    model = replace(cost.DEFAULT, alpha=1e-4, beta=4e-8, burst=1e5)
    least = {nbytes: SamplingBudget(seconds=0.3).beyond_bursts(nbytes, model) for nbytes in (8, 5000, 5001, 1 << 20)}
    assert {effort.seconds for effort in least.values()} == {0.3}
    long = pytest.approx(0.032)
    assert {nbytes: effort.least for nbytes, effort in least.items()} == {8: 0, 5000: 0, 5001: long, 1 << 20: long}
