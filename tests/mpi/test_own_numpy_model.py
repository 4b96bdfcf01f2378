"""`--model FILE.py:FUNCTION` with a NumPy model, and `--data FILE.py:FUNCTION`."""

import pytest
from mpi4py import MPI
from support.train_folders import cache
from support.training import alone, close, losses, train

from hpcdist.errors import AgreedError

__all__ = ["cache"]  # fixtures

pytestmark = pytest.mark.mpi

CODE = """
import os
import numpy as np
from hpcdist.models import Softmax

class Line:
    def __init__(self, inputs):
        self.parameters = {"w": np.random.randn(inputs), "b": np.zeros(())}

    def loss_and_gradients(self, weights, x, y):
        error = x @ weights["w"] + weights["b"] - y
        return (error**2).mean(), {"w": 2 * error @ x / len(x), "b": 2 * error.mean()}

def model(sample_shape):
    return Line(*sample_shape)

class Cached(Line):
    def loss_and_gradients(self, weights, x, y):
        self.latest = x
        return super().loss_and_gradients(weights, x, y)

    def predict(self, weights, x):
        return x @ weights["w"] + weights["b"]

class Centred(Cached):
    mean = 0

    def loss_and_gradients(self, weights, x, y):
        self.mean = 0.9 * self.mean + 0.1 * x.mean(0)
        return super().loss_and_gradients(weights, x - x.mean(0), y)

    def predict(self, weights, x):
        return super().predict(weights, x - self.mean)

class Sampling(Cached):
    def predict(self, weights, x):
        return super().predict(weights, x) + np.random.randn(len(x))

def cached():
    return Cached(4)

def sampling():
    return Sampling(4)

def centred():
    model = Centred(4)
    model.parameters["w"][:] = 0
    return model

def data():
    x = np.random.randn(1000, 4).astype(np.float32)
    return [(each, each.sum() + 1) for each in x]

def too_wide():
    return Line(5)

def unseeded():
    line = Line(4)
    line.parameters["b"] += os.getpid()
    return line

def broken():
    return 1 / 0

def number():
    return 3

class Silent(Softmax):
    def backward(self, weights, kept, delta, gradients, ready):
        super().backward(weights, kept, delta, gradients, lambda name: name == "bias" or ready(name))

def silent(sample_shape, classes):
    return Silent(sample_shape, classes)

def ragged():
    return [(np.zeros(1 + i % 2), 0.0) for i in range(50)]
"""


@pytest.fixture
def own(shared):
    if MPI.COMM_WORLD.rank == 0:
        (shared / "own.py").write_text(CODE)
    MPI.COMM_WORLD.Barrier()
    return {"model": f"{shared}/own.py:model", "data": f"{shared}/own.py:data"}


@pytest.mark.parametrize("model", ["cached", "sampling"])
def test_a_cache_and_random_predictions_are_no_unsaved_state(shared, own, model):
    log = train(shared / "run", **own | {"model": f"{shared}/own.py:{model}"})
    assert losses(log) == losses(train(shared / "plain", **own))


def test_regression_matches_a_single_rank_and_resumes_only_if_the_code_is_named(shared, own):
    log = train(shared / "whole", epochs=4, checkpoint_every=10, keep=9, figure=True, **own)
    assert log[-1].test_loss < log[0].loss / 20
    assert close(log, alone(shared, epochs=4, **own), 1e-3)
    resume = str(shared / "whole" / "checkpoints" / "step-00000010")
    assert losses(train(shared / "resumed", epochs=4, resume=resume, **own)) == losses(log[10:])
    with pytest.raises(AgreedError, match=r"never runs code that only a data file names.*--model .* --data "):
        train(shared / "refused", epochs=4, resume=resume)


@pytest.mark.parametrize(
    ("setting", "function", "message"),
    [
        ("model", "missing", "has no function 'missing'"),
        ("model", "broken", r"own.py, line \d+: ZeroDivisionError"),
        ("model", "centred", "predictions depend on values that loss_and_gradients changes"),
        ("model", "number", "must return a torch.nn.Module, or an object with"),
        ("model", "too_wide", r"fails on the samples of .*, of shape \[4\]: .*line \d+"),
        pytest.param(
            "model", "unseeded", "gives the ranks different initial values", marks=pytest.mark.mpi(min_size=2)
        ),
        ("data", "number", r"must return \(train, test\), \(train, validation, test\) or one data set"),
        ("data", "ragged", r"x has shape \[2\] in one sample and \[1\] in another; add --collate pad"),
    ],
)
def test_mistakes_in_the_file_are_reported_on_all_ranks(shared, own, setting, function, message):
    with pytest.raises(AgreedError, match=message):
        train(shared, **own | {setting: f"{shared}/own.py:{function}"})


def test_a_gradient_that_is_written_but_not_reported_is_refused(shared, own):
    with pytest.raises(Exception, match=r"gradient of bias, but has not called ready\('bias'\)"):
        train(shared / "run", steps=2, model=f"{shared}/own.py:silent")
