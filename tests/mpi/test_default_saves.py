"""`hpcdist train` and `Run` save by default, and their results do not depend on the time of a save."""

import numpy as np
import pytest
from mpi4py import MPI
from support.train_folders import cache, shared
from support.training import train

import hpcdist
from hpcdist.checkpoint import committed, frequency, inspect, read

__all__ = ["cache", "shared"]  # fixtures

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD


def steps_in(folder):
    return [inspect(path).step for path in committed(folder)]


def final_arrays(folder):
    return {name: values.tobytes() for name, values in read(inspect(committed(folder)[-1])).items()}


def let_time_pass(monkeypatch, rank=0):
    """Make the interval elapse in every step, by the clock of one rank."""
    monkeypatch.setattr(frequency.Frequency, "interval", lambda self, cost: 0.0)
    monkeypatch.setattr(
        frequency.Frequency, "has_elapsed", property(lambda self: self._is_by_time and COMM.rank == rank)
    )


@pytest.fixture(autouse=True)
def _stopped_clock(monkeypatch):
    monkeypatch.setattr(frequency, "SHORTEST", 1e9)


@pytest.mark.parametrize("settings", [{}, {"split": True}, {"precision": "bfloat16"}], ids=str)
def test_train_has_the_same_weights_whenever_it_saves(shared, monkeypatch, settings):
    settings = {"steps": 14, "keep": 99, **settings}
    train(shared / "default", **settings)
    train(shared / "off", checkpoint_only_at_end=True, **settings)
    let_time_pass(monkeypatch)
    train(shared / "slow", **settings)
    folders = [shared / name / "checkpoints" for name in ("default", "off", "slow")]
    assert [*map(steps_in, folders)] == [[10, 14], [14], [*range(1, 15)]]
    assert final_arrays(folders[0]) == final_arrays(folders[1]) == final_arrays(folders[2])


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("codec", ["topk:0.1", "dgc:0.1", "powersgd:1"])
def test_default_saves_leave_a_codec_as_it_is(shared, codec):
    settings = {"steps": 14, "codec": codec, "warmup": 2}
    train(shared / "default", **settings)
    train(shared / "off", checkpoint_only_at_end=True, **settings)
    train(shared / "resumed", resume=str(shared / "default/checkpoints/step-00000010"), **settings)
    default, off, resumed = (final_arrays(shared / name / "checkpoints") for name in ("default", "off", "resumed"))
    assert default == off == resumed


@pytest.mark.mpi(min_size=2)
def test_only_the_clock_of_rank_0_counts(shared, monkeypatch):
    let_time_pass(monkeypatch, rank=1)
    train(shared, steps=14, keep=99)
    assert steps_in(shared / "checkpoints") == [10, 14]


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    "settings", [{"codec": "topk:0.1"}, {"shadow": True}, {"preset": "local-sgd", "rules": "steps=1"}], ids=str
)
def test_some_runs_save_at_fixed_steps(shared, monkeypatch, settings):
    monkeypatch.setattr(frequency, "FIXED", 20)
    let_time_pass(monkeypatch)
    train(shared, steps=50, batch=8 * COMM.size, keep=99, **settings)
    assert [step // 10 for step in steps_in(shared / "checkpoints")] == [1, 2, 4, 5]  # a preset may overshoot


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(("codec", "steps"), [("", [*range(1, 15)]), ("topk:0.1", [10, 14])])
def test_run_saves_a_codec_at_fixed_steps(shared, monkeypatch, codec, steps):
    let_time_pass(monkeypatch)
    weights = {"w": np.zeros(100, np.float32)}
    with hpcdist.DistributedOptimizer(COMM, weights, "momentum", 0.1, codec=codec) as optimizer:
        run = hpcdist.Run(shared, keep=99, optimizer=optimizer)
        for _, batch in run.enumerate(range(14)):
            optimizer.step({"w": np.random.default_rng([batch, COMM.rank]).normal(size=100).astype(np.float32)})
    assert steps_in(shared) == steps
