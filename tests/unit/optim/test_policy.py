"""Schedules for the learning rate, batch size and momentum."""

import numpy as np
import pytest

from hpcdist.optim.noise import NoiseScale
from hpcdist.optim.policy import GROWTHS, NOISE_SCALE_POLICY, POLICIES, Policy, StepParams
from hpcdist.train.settings.config import Config
from hpcdist.train.settings.config_warnings import setting_warnings

BATCH, SAMPLES = 10, 2000


def paces(name: str, warmup: int = 4, most: int = 160) -> list[StepParams]:
    """Return the step parameters of a whole run."""
    policy, seen, found = Policy(name, 0.5, BATCH, SAMPLES, warmup, most), 0, []
    while seen < SAMPLES:
        found.append(policy.at(len(found), seen))
        seen += found[-1].batch
    return found


@pytest.mark.parametrize("name", POLICIES)
def test_warm_up_rises_linearly_to_the_peak(name: str) -> None:
    assert [pace.rate for pace in paces(name)[:4]] == pytest.approx([0.125, 0.25, 0.375, 0.5])
    assert all(0 < pace.rate <= 0.5 + 1e-12 for pace in paces(name))


@pytest.mark.parametrize("name", ["constant", "steps", "cosine", "polynomial", *GROWTHS])
def test_learning_rate_never_rises_after_warm_up(name: str) -> None:
    late = [pace.rate for pace in paces(name)[4:]]
    assert late == sorted(late, reverse=True)


def test_schedules_decay_to_the_expected_rates() -> None:
    rates = {name: [pace.rate for pace in paces(name, warmup=0)] for name in ("constant", "cosine", "steps")}
    assert rates["constant"][-1] == 0.5
    assert rates["cosine"][100] == pytest.approx(0.25)
    assert [rates["steps"][step] for step in (99, 100, 150)] == pytest.approx([0.5, 0.05, 0.005])


@pytest.mark.parametrize("name", GROWTHS)
def test_batch_growth_replaces_rate_decay_and_takes_fewer_steps(name: str) -> None:
    found = paces(name)
    batches = [pace.batch for pace in found]
    assert batches == sorted(batches)
    assert batches[0] == BATCH
    assert batches[-1] == 160
    assert len(found) < 0.75 * SAMPLES / BATCH
    assert {pace.batch for pace in paces(name, most=BATCH)} == {BATCH}
    assert max(pace.batch for pace in paces(name, most=2 * BATCH - 1)) == BATCH


def test_seesaw_divides_the_rate_by_sqrt_2_when_the_batch_doubles() -> None:
    found = paces("seesaw", warmup=0, most=40)
    steps = {pace.batch: pace.rate for pace in reversed(found)}  # the first rate at each batch size
    assert steps[20] == pytest.approx(0.5 / 2**0.5)
    assert steps[40] == pytest.approx(0.25)


def test_one_cycle_momentum_moves_opposite_to_the_rate() -> None:
    found = paces("one-cycle", warmup=0)
    highest = max(found, key=lambda pace: pace.rate)
    assert highest.momentum == pytest.approx(0.85, abs=0.01)
    assert found[-1].momentum == pytest.approx(0.95, abs=0.01)
    assert paces("cosine")[50].momentum is None


def test_noise_scale_estimate_matches_known_noise() -> None:
    generator, true, spread = np.random.default_rng(0), np.full(100, 0.3), 2.0
    noise = NoiseScale()
    assert np.isnan(noise.samples)
    found = []
    for _ in range(400):
        parts = [3, 16, 13]  # samples per rank; a rank with none is appended below
        sums = [count * true + generator.normal(0, spread * count**0.5, 100) for count in parts]
        noise.add(sum((each**2).sum() for each in sums), (np.sum(sums, axis=0) ** 2).sum(), [*parts, 0])
        found.append(noise.state[:2].copy())
    scatter, square = np.mean(found[100:], axis=0)[::-1]
    assert scatter / square == pytest.approx(100 * spread**2 / (true**2).sum(), rel=0.1)


def test_noise_scale_ignores_single_rank_and_non_finite_measurements() -> None:
    noise = NoiseScale()
    noise.add(9.0, 9.0, [8, 0])
    noise.add(np.inf, np.inf, [4, 4])
    assert np.isnan(noise.samples)


def test_batch_size_follows_the_noise_scale_up_to_the_maximum() -> None:
    policy = Policy(NOISE_SCALE_POLICY, 0.5, BATCH, SAMPLES, 0, 80)
    found = {noise: policy.at(9, 90, noise)[:2] for noise in (np.nan, 9.0, 59.7, 60.0, 285.0, 960.0, np.inf)}
    assert [batch for _, batch in found.values()] == [10, 10, 10, 20, 80, 80, 80]
    assert [rate for rate, _ in found.values()] == pytest.approx([0.5, 0.5, 0.5, 0.5, 0.5, 0.25, 0.008])


# The factors of the rate at 0, 25, 50, 80 and 95 % of the run, worked out from each schedule's definition.
FACTORS = {
    "constant": [1, 1, 1, 1, 1],
    "steps": [1, 1, 0.1, 0.01, 0.01],
    "cosine": [1, 0.853553, 0.5, 0.0954915, 0.00615583],
    "polynomial": [1, 0.5625, 0.25, 0.04, 0.0025],
    "triangular": [0.1, 0.1, 0.1, 0.46, 0.46],
    "one-cycle": [0.1, 0.6, 0.9, 0.3, 0.01],
    "grow-batch": [1, 1, 1, 0.16, 0.16],
    "seesaw": [1, 1, 0.707107, 0.353553, 0.0246233],
    "noise-scale": [1, 1, 1, 1, 0.5],
}
BATCHES = {"grow-batch": [1, 1, 10, 16, 16], "seesaw": [1, 1, 2, 8, 16], "noise-scale": [1, 1, 2, 16, 16]}


@pytest.mark.parametrize("name", POLICIES)
def test_each_schedule_has_the_values_of_its_definition(name):
    policy = Policy(name, 2.0, batch=1, samples=110, warmup=10, most=16)
    points = zip([0, 25, 50, 80, 95], [1, 5, 6, 48, 192], strict=True)
    found = [policy.at(10 + percent, 10 + percent, noise) for percent, noise in points]
    assert [step.rate / 2 for step in found] == pytest.approx(FACTORS[name], rel=1e-5)
    assert [step.batch for step in found] == BATCHES.get(name, [1] * 5)


@pytest.mark.parametrize("name", POLICIES)
def test_a_rate_that_drops_right_after_the_warm_up_gets_a_note(name):
    config = Config(policy=name)
    policy = config.policy_for(10_000)
    drops = policy.at(config.warmup, config.warmup * config.batch).rate < policy.rate / 2
    assert any("--warmup 0" in note for note in setting_warnings(config, 1000, 10_000)) == drops
    assert not any("--warmup 0" in note for note in setting_warnings(Config(policy=name, warmup=0), 1000, 10_000))
