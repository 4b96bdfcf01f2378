"""Training on GPUs, on one rank or on several: `hpcdist run -n 2 -- pytest --with-mpi tests/gpu/test_gpu_train.py`."""

import gpus
import numpy as np
import pytest
from support.train_cases import *  # noqa: F403
from support.train_cases import BRIEF, COMM
from support.train_folders import cache
from support.training import close, losses, own_code, train

from hpcdist.checkpoint import committed, inspect, read
from hpcdist.device import cuda_aware
from hpcdist.errors import AgreedError
from hpcdist.optim.layers import ALIGNMENT
from hpcdist.sgd.reduction.methods import METHODS

__all__ = ["cache"]  # fixtures

pytestmark = [pytest.mark.mpi, pytest.mark.digits]

# Rounding can change a quantized value, a selected entry or expert, or the sign of a ReLU's input. Later losses then
# differ by more.
ROUNDING, DISCRETE = 2e-5, 5e-3
STOCHASTIC = ("qsgd", "terngrad")  # the GPU has its own random numbers
EXPERTS = {"model": "moe", "ep": 2, "batch": 300}
TECHNIQUES = {
    "lars": ({"optimizer": "lars"}, ROUNDING),
    "adamw, clipped": ({"optimizer": "adamw", "clip": 0.5}, 2e-4),
    "sharded lars": ({"optimizer": "lars", "split": True}, ROUNDING),
    "sharded, in many buckets": ({"split": True, "bucket_bytes": 256, "weight_decay": 0.1}, ROUNDING),
    "float16": ({"precision": "float16"}, DISCRETE),
    "bfloat16": ({"precision": "bfloat16"}, DISCRETE),
    **{name: ({"codec": name, "warmup": 2}, 0.2 if name in STOCHASTIC else DISCRETE) for name in METHODS},
    "recipe": ({"codec": "dgc:0.01", "optimizer": "lars", "precision": "bfloat16"}, 2e-2),
    "pipeline": ({"pp": 2}, ROUNDING),
    "pipeline with a codec": ({"pp": 2, "codec": "blockwise8", "warmup": 2}, DISCRETE),
    "experts": (EXPERTS, DISCRETE),
    "rebalanced experts": ({**EXPERTS, "rebalance_every": 2}, DISCRETE),
    "rebalanced experts, sharded": ({**EXPERTS, "rebalance_every": 2, "split": True}, DISCRETE),
}
SAMPLE = ("lars", "blockwise8", "pipeline")
OWN_MODEL = """
import cupy, numpy

class Line:
    parameters = {"slopes": numpy.zeros((4, 1)), "offset": numpy.zeros(1), "twin": numpy.zeros(1)}

    def loss_and_gradients(self, weights, x, y):
        error = x @ weights["slopes"] + weights["offset"] + weights["twin"] - y[:, None]
        shared = 2 * error.mean(axis=0)
        return (error**2).mean(), {"slopes": 2 * x.T @ error / len(x), "offset": shared, "twin": shared}

def data():
    return [(x, x.sum()) for x in numpy.random.randn(1000, 4).astype("float32")]
"""


@pytest.fixture(autouse=True)
def kind(monkeypatch):
    monkeypatch.setenv(cuda_aware.ENVIRONMENT, gpus.AWARENESS)
    return "cuda"


@pytest.fixture
def slow():
    return lambda: gpus.slow(gpus.GPU.current())


def technique(name):
    """Return the test case of a technique, with its marks."""
    marks = [pytest.mark.gpu_sample] if name in SAMPLE else []
    if {"pp", "ep"} & TECHNIQUES[name][0].keys():
        marks.append(pytest.mark.ranks(2, 4))
    return pytest.param(name, marks=marks)


@pytest.mark.parametrize("name", [technique(name) for name in TECHNIQUES])
def test_technique_gives_the_losses_of_the_cpu_and_resumes_bit_for_bit(shared, name):
    settings, tolerance = TECHNIQUES[name]
    settings = {**BRIEF, "checkpoint_every": 3, "algorithm": "ring", **settings}
    here, there = train(shared / "here", **settings), train(shared / "there", device="cuda", **settings)
    assert close(there, here, tolerance), (losses(there), losses(here))
    assert "precision" in settings or there[0].loss == pytest.approx(here[0].loss, rel=1e-6)
    checkpoint = committed(shared / "there" / "checkpoints")[-2]
    again = train(shared / "again", device="cuda", resume=str(checkpoint), **settings)
    assert again == there[inspect(checkpoint).step :]


@pytest.mark.gpu_sample
@pytest.mark.parametrize("settings", [{"pp": 2}, EXPERTS], ids=["stages", "experts"])
@pytest.mark.ranks(2, 4)
def test_a_gpu_holds_only_its_own_parameters(shared, monkeypatch, settings):
    sizes = []

    def first_step(trainer, *_):
        held = [layer for bucket in trainer.gradients.reducer.buckets for layer in bucket.layers]
        last = trainer.gradients.partition.layers[-1]
        own = sum(layer.size + (0 if layer is last else -layer.size % ALIGNMENT) for layer in held)
        sizes.extend([own, trainer.weights.master.size, trainer.gradients.local.size, trainer.model.size])
        raise StopIteration

    monkeypatch.setattr("hpcdist.train.step.trainer.Trainer.step", first_step)
    with pytest.raises(StopIteration):
        train(shared, device="cuda", **{**BRIEF, **settings})
    assert sizes[0] == sizes[1] == sizes[2] < sizes[3]


def test_users_array_model_trains_on_cupy_arrays(shared):
    if COMM.rank == 0:
        (shared / "line.py").write_text(OWN_MODEL)
    COMM.Barrier()
    settings = {"model": f"{shared}/line.py:Line", "data": f"{shared}/line.py:data", "learning_rate": 0.01}
    there = train(shared / "there", device="cuda", **settings)
    assert close(there, train(shared / "here", **settings), 1e-4)
    assert there[-1].loss < there[0].loss / 2


ONE_NAN = """
import numpy

class Model:
    parameters = {"b": numpy.zeros(3), "w": numpy.zeros((4, 4))}
    passes = 0

    def loss_and_gradients(self, weights, x, y):
        self.passes += 1
        gradient = x.T @ (x @ weights["w"] - x) / len(x)
        if self.passes == 7:
            gradient[2, 3] = numpy.nan
        return 1.0, {"b": weights["b"], "w": gradient}

def data():
    return [(x, x.sum()) for x in numpy.random.randn(1000, 4).astype("float32")]
"""


@pytest.mark.gpu_sample
def test_one_nan_in_a_gradient_keeps_the_step_before(shared):
    with pytest.raises(AgreedError, match=r"the gradient is not finite in step \d.* is saved"):
        train(shared / "run", device="cuda", **own_code(shared, ONE_NAN)(model="Model"))
    (checkpoint,) = map(inspect, committed(shared / "run/checkpoints"))
    assert checkpoint.step >= 5
    assert all(np.isfinite(values).all() for values in read(checkpoint).values())
