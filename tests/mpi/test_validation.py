"""`hpcdist train` keeps its final and its best state, and reports validation scores, metrics and curves."""

import struct

import numpy as np
import pytest
from mpi4py import MPI
from support.checkpoint_files import steps_in
from support.train_folders import cache
from support.training import SHORT, alone, close, die_after, draw_nothing, own_code, summary, train

from hpcdist import checkpoint
from hpcdist.errors import AgreedError
from hpcdist.train import evaluate
from hpcdist.train import run as life_cycle

__all__ = ["cache"]  # fixtures

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
CODE = """
import numpy as np

def samples(count):
    return [(x, int(x[0] > 0)) for x in np.random.randn(count, 4)]

def data():
    flipped = [(x, 1 - y) for x, y in samples(31)]  # the more the model learns, the worse it does on these
    return {"train": samples(300), "validation": flipped, "test": samples(17)}

def separable():
    return samples(400), samples(17)

def prices():
    return [(x, 3 * x[0] - x[1]) for x in np.random.randn(500, 4)]

class Noisy(list):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x + np.random.randn(4), y

def noisy():
    return Noisy(samples(20)), samples(5)

def errors(outputs, targets):
    assert len(outputs) in (31, 17)
    return (outputs.argmax(1) != targets).sum()

def hits(outputs, targets):
    return len(targets) - errors(outputs, targets)

def distance(outputs, targets):
    return abs(outputs[:, 0] - targets).mean()

def steady(outputs, targets):
    return -outputs.max(1).mean()

def count(outputs, targets):
    return len(targets)

def failing(outputs, targets):
    return outputs
"""


@pytest.fixture
def own(shared, monkeypatch):
    draw_nothing(monkeypatch)
    return own_code(shared, CODE)


def train_asynchronously(out, **settings):
    assert life_cycle.train(COMM, {**SHORT, "out": str(out), "preset": "synchronous", **settings}).completed


@pytest.mark.parametrize("settings", [{}, {"shadow": True}, {"partner_every": 2}], ids=str)
def test_the_final_state_is_saved_without_a_checkpoint_frequency(shared, own, settings):
    log = train(shared, partner_dir=str(shared), **own(), **settings)
    assert steps_in(shared / "checkpoints") == [len(log)]


@pytest.mark.parametrize("run", [train, train_asynchronously])
def test_the_best_checkpoint_has_the_lowest_validation_loss(shared, own, run):
    run(shared, epochs=3, **own())
    found = summary(shared)
    first = found["epochs"][0]
    assert found["best"]["value"] == first["validation_loss"] < found["epochs"][-1]["validation_loss"]
    assert (steps_in(shared / "best"), steps_in(shared / "checkpoints")) == ([3], [9])
    _, text = evaluate._evaluate(shared / "best", own()["data"], COMM)
    assert f"validation loss {first['validation_loss']:.4f}" in text
    assert f"test loss {first['test_loss']:.4f}" in text


@pytest.mark.parametrize(("metric", "choose"), [("hits", max), ("errors", min)])
def test_a_metric_sees_the_whole_set_and_selects_the_best_checkpoint(shared, own, metric, choose):
    def share(accuracy):
        return accuracy if metric == "hits" else 1 - accuracy

    settings = {"epochs": 3, "minimize": choose is min, "learning_rate": 0.003, **own(metric=metric)}
    log = [row for row in train(shared / "all", **settings) if row.scores]
    assert [row.validation_metric for row in log] == [round(31 * share(row.validation_accuracy)) for row in log]
    assert [row.test_metric for row in log] == [round(17 * share(row.test_accuracy)) for row in log]
    assert len({row.validation_metric for row in log}) > 1
    assert steps_in(shared / "all" / "best") == [choose(log, key=lambda row: row.validation_metric).step]


@pytest.mark.parametrize(("metric", "others"), [("errors", {}), ("distance", {"data": "prices"})])
def test_an_error_is_not_maximized(shared, own, metric, others):
    settings = {"epochs": 3, "learning_rate": 0.003, **own(metric=metric, **others)}
    settings |= {"validation": 0.2} if others else {}
    with pytest.raises(AgreedError, match=r"is \S+ for a perfect model.*add --minimize.*is saved"):
        train(shared, **settings)
    log = [row for row in train(shared, resume="auto", minimize=True, **settings) if row.scores]
    assert summary(shared)["best"]["criterion"].startswith("lowest")
    assert log[-1].step == summary(shared)["steps"]


def test_a_metric_may_follow_the_loss_if_a_perfect_model_does_not_lower_it(shared, own):
    log = [
        row for row in train(shared, epochs=3, validation=0.2, **own(metric="steady", data="separable")) if row.scores
    ]
    assert log[-1].validation_metric < log[0].validation_metric
    assert log[-1].validation_loss < log[0].validation_loss


def test_the_best_checkpoint_outlasts_a_kill_and_a_resume(shared, own):
    die_after(5, shared, epochs=3, checkpoint_every=4, **own())
    train(shared, epochs=3, resume="auto", **own())
    assert steps_in(shared / "best") == [summary(shared)["best"]["step"]] == [3]


def test_a_failing_metric_loses_no_step(shared, own):
    with pytest.raises(AgreedError, match=r"must return a number.*step 3 is saved"):
        train(shared, **own(metric="failing"))
    assert [row.step for row in train(shared, resume="auto", **own(metric="errors"))] == [1, 2, 3, 4, 5, 6]


def test_a_validation_set_is_held_out_of_the_training_set(shared):
    log = train(shared, data="teacher", validation=0.25, epochs=1)
    whole = train(shared / "whole", data="teacher", epochs=1)
    assert sum(row.batch for row in log) == round(0.75 * sum(row.batch for row in whole))
    assert log[-1].validation_loss == summary(shared)["best"]["value"]


def test_augmentations_differ_between_epochs_and_not_between_rank_counts(shared, own):
    settings = {"batch": 20, "epochs": 3, "learning_rate": 1e-9, **own(data="noisy")}
    log = train(shared / "all", accumulate=2, **settings)
    assert close(log, alone(shared, **settings))
    assert len({round(row.loss, 4) for row in log}) == 3


def test_built_in_models_fit_real_targets(shared, own):
    train(shared, model="softmax", epochs=20, **own(data="prices"))
    assert summary(shared)["test_rmse"] < 0.05


@pytest.mark.parametrize("preset", ["synchronous", "local-sgd"])
def test_routing_biases_follow_their_rule_under_a_preset(shared, own, preset):
    if COMM.rank == 0:
        x = np.random.default_rng(0).normal(size=(250, 4, 4)).astype(np.float32)
        np.savez(shared / "data.npz", x=x, y=x[:, 0].argmax(1))
    COMM.Barrier()
    train_asynchronously(shared, model="moe", data=str(shared / "data.npz"), preset=preset, optimizer="adam", batch=20)
    arrays = checkpoint.read(checkpoint.newest(shared / "checkpoints")[0])
    biases = [each for name, each in arrays.items() if name.startswith("parameters/") and name.endswith(".balance")]
    assert [each.min() < 0 < each.max() for each in biases] == [True, True]


def test_tensorboard_curves_have_each_step_once_after_a_resume(shared, own):
    from tensorboardX.proto.event_pb2 import Event

    die_after(5, shared, epochs=3, checkpoint_every=4, tensorboard=True, **own())
    log = train(shared, epochs=3, resume="auto", tensorboard=True, **own())
    COMM.Barrier()
    (file,) = (shared / "tensorboard").iterdir()
    content, curves = file.read_bytes(), {}
    while content:  # records of length, checksum, event and checksum
        (length,) = struct.unpack_from("<Q", content)
        event, content = Event.FromString(content[12 : 12 + length]), content[16 + length :]
        for value in event.summary.value:
            curves.setdefault(value.tag, []).append((event.step, value.simple_value))
    assert curves["train/loss"] == [(row.step, np.float32(row.loss)) for row in log]
    assert curves["validation/loss"] == [(row.step, np.float32(row.validation_loss)) for row in log if row.scores]


def test_the_test_set_selects_no_checkpoint(shared, own):
    settings = own(data="prices", metric="count")
    assert train(shared / "reported", **settings)[-1].test_metric == 50
    assert not (shared / "reported/best").exists()
    with pytest.raises(AgreedError, match="add --validation"):
        train(shared / "refused", **settings | {"metric": "loss"})
    assert not (shared / "refused").exists()
