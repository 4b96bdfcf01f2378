"""A run that fails keeps its work; changes to the frozen layers, nested metric arguments and a model's warnings."""

import numpy as np
import pytest
from mpi4py import MPI
from support.train_folders import cache, shared
from support.training import own_code, rows, summary, train

from hpcdist import checkpoint
from hpcdist.errors import AgreedError
from hpcdist.train.evaluate import _evaluate
from hpcdist.train.pytorch.torch_model import TorchModel
from hpcdist.train.step.health import has_non_finite
from hpcdist.util.user_code import load_seeded

__all__ = ["cache", "shared"]  # fixtures

pytestmark = pytest.mark.mpi(min_size=2)

COMM = MPI.COMM_WORLD
BASE = {"batch": 24, "warmup": 0, "epochs": 1, "learning_rate": 0.01, "resume": "auto", "policy": "constant"}
PIPELINE = {"pp": min(COMM.size, 3 if COMM.size % 2 else 2), "accumulate": 2}
PRESET = {"preset": "local-sgd"}
CODE = """
import numpy as np
import torch
from torch import nn
from hpcdist.sgd.order import Sampler

X = torch.randn(120, 4)
BAD = int(Sampler(120, 5).indices(72, 24)[0])  # in step 4
FAULT = ""
FROZEN = 0
COUNTS = True  # a preset refuses extra state that changes

class Samples:
    classes = 2

    def __init__(self, prefix):
        self.prefix = prefix

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        x, y = X[index].clone(), int(X[index, 0] > 0)
        if index == BAD:
            x[0] = torch.nan if FAULT == self.prefix + "nan" else 7
            y = 9 if FAULT == self.prefix + "label" else y
        return x, y

def data():
    return Samples(""), Samples("test ")

class First(nn.Linear):
    passes = 0
    is_marked = False

    def forward(self, x):
        y = super().forward(x)
        self.passes += self.training and COUNTS
        if (x[:, 0] == 7).any():
            self.is_marked = True
            if FAULT == ("forward" if self.training else "test forward"):
                raise torch.OutOfMemoryError("full")
            if FAULT in ("backward", "gradient") and y.requires_grad:
                y.register_hook(lambda delta: delta * (torch.nan if FAULT == "gradient" else 1 / 0))
        return y

    def get_extra_state(self):
        assert not (FAULT == "extra" and self.is_marked)
        return self.passes

    def set_extra_state(self, passes):
        self.passes, self.is_marked = passes, False

def net():
    return nn.Sequential(First(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))

def tuned():
    module = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 2))
    module[FROZEN].requires_grad_(False)
    return module

class arrays:
    parameters = {"w": np.zeros(4)}

    def loss_and_gradients(self, weights, x, y):
        assert y.max() < 2
        error = x @ weights["w"] - y
        return (error**2).mean(), {"w": 2 * error @ x / len(x)}

def collate(samples):
    assert FAULT != "collate" or all(x[0] != 7 for x, _ in samples)
    return torch.utils.data.default_collate(samples)

def nested(outputs, targets):
    assert torch.equal(targets["a"] + 1, targets["b"][0]) and outputs[0].shape == (120, 2)
    return targets["a"].tolist() == [data()[1][index][1] for index in range(120)]
"""
LINE = r"own.py, line \d+: "
SAID = {
    "nan": "NaN or an infinity in sample",
    "label": "(out of bounds|AssertionError)",
    "forward": LINE + "OutOfMemoryError",
    "backward": LINE + "ZeroDivisionError",
    "gradient": "the gradient is not finite",
    "extra": LINE + "AssertionError",
}


def prepare(folder, mode, model="net", **names):
    """Return the settings, and the global variables of the user's file."""
    settings = BASE | mode | own_code(folder, CODE)(model=mode.get("model", model), **names)
    if mode.get("model") == "mlp":
        settings["model"] = "mlp"
    return settings, load_seeded(settings["data"]).__globals__


def newest(out):
    return checkpoint.inspect(checkpoint.committed(out / "checkpoints")[-1])


@pytest.mark.parametrize(
    ("mode", "faults"),
    [
        ({"accumulate": 2, "bucket_bytes": 64}, [*SAID, "test nan", "test forward"]),
        ({"split": True, "bucket_bytes": 64}, ["backward", "gradient"]),
        ({"codec": "topk:0.25"}, ["nan", "backward", "gradient"]),
        ({"precision": "bfloat16"}, ["forward"]),
        ({"reproducible": True, "micro_batches": 4}, ["nan", "forward"]),
        (PIPELINE, ["nan", "label", "forward", "backward", "gradient", "test forward", "test nan"]),
        ({"model": "mlp"}, ["label"]),
        ({"model": "arrays", "codec": "topk:0.25"}, ["nan", "label"]),
    ],
    ids=str,
)
def test_a_resume_after_the_fix_has_the_bits_of_an_uninterrupted_run(shared, mode, faults):
    settings, code = prepare(shared, mode)
    train(shared / "whole", **settings)
    whole = newest(shared / "whole")
    for fault in faults:
        code["FAULT"] = fault
        split, step = ("test", 5) if "test" in fault else ("train", 3)
        samples = "" if fault == "extra" else rf".* {code['BAD']}\b[\d, ]* of the {split} set"
        with pytest.raises(AgreedError, match=f"{SAID[fault.split()[-1]]}{samples}.*; step {step} is saved"):
            train(shared / fault, **settings)
        code["FAULT"] = ""
        train(shared / fault, **settings)
        assert str(rows(shared / fault)) == str(rows(shared / "whole"))
        np.testing.assert_equal(checkpoint.read(newest(shared / fault)), checkpoint.read(whole))
        assert newest(shared / fault).metadata.get("extra_state") == whole.metadata.get("extra_state")


@pytest.mark.parametrize("fault", ["nan", "forward", "gradient", "test nan"])
def test_a_failed_step_of_a_worker_does_not_reach_the_servers(shared, fault):
    settings, code = prepare(shared, PRESET | {"rules": "steps=1"})
    code.update(FAULT=fault, COUNTS=False)
    with pytest.raises(AgreedError, match=rf"{SAID[fault.split()[-1]]}.* {code['BAD']}\b.*is saved"):
        train(shared / "run", **settings)
    assert all(np.isfinite(values).all() for values in checkpoint.read(newest(shared / "run")).values())
    code["FAULT"] = ""
    train(shared / "run", **settings)


@pytest.mark.parametrize("fault", ["label", "collate"])
def test_a_failure_in_the_first_step_says_that_nothing_was_saved(shared, fault):
    settings, code = prepare(shared, {"model": "arrays", "batch": 120, "accumulate": 4}, collate="collate")
    code["FAULT"] = fault
    with pytest.raises(AgreedError, match=rf"{LINE}.* {code['BAD']}\b.*because no step was completed") as raised:
        train(shared / "run", **settings, eval_collate="stack")
    assert len(raised.value.ranks) == 1


@pytest.mark.parametrize("mode", [{}, {"codec": "topk:0.1"}, PRESET], ids=str)
def test_half_precision_stops_at_a_bad_sample_too(shared, mode):
    settings, code = prepare(shared, {"precision": "bfloat16"} | mode)
    code["FAULT"] = "nan"
    code["COUNTS"] = mode is not PRESET
    with pytest.raises(AgreedError, match=rf"in sample {code['BAD']} of the train set"):
        train(shared / "run", **settings)
    assert mode is PRESET or newest(shared / "run").step == 3


def test_a_single_nan_anywhere_in_a_gradient_is_found():
    gradient = np.zeros(14, np.float32)
    assert not has_non_finite(gradient)
    assert all(has_non_finite(np.where(np.arange(14) == index, np.nan, gradient)) for index in range(14))


def test_a_failure_displaces_no_checkpoint(shared):
    settings, code = prepare(shared, {"model": "arrays", "keep": 1})
    code["FAULT"] = "nan"
    with pytest.raises(AgreedError, match="step 3 is saved"):
        train(shared / "run", checkpoint_every=2, **settings)
    assert len(checkpoint.committed(shared / "run/checkpoints")) == 2
    code["FAULT"] = ""
    with pytest.raises(AgreedError, match=r"diverged; it happened on samples .*--learning-rate.*nothing more was"):
        train(shared / "run", checkpoint_every=1000, **settings | {"learning_rate": 1e4, "epochs": 9})
    assert newest(shared / "run").step == 3


@pytest.mark.parametrize(
    "mode", [{}, {"split": True, "bucket_bytes": 64}, {"codec": "topk:0.25"}, PIPELINE, PRESET], ids=str
)
def test_other_layers_may_be_frozen_on_resume(shared, mode):
    settings, code = prepare(shared, mode | {"optimizer": "adamw", "weight_decay": 0.0, "checkpoint_every": 8}, "tuned")
    del settings["epochs"]
    out = shared / "run"
    train(out, steps=4, **settings)
    before = checkpoint.read(newest(out))
    scores = _evaluate(out, settings["data"], COMM, model=settings["model"])
    code["FROZEN"] = 3
    assert _evaluate(out, settings["data"], COMM, model=settings["model"]) == scores
    train(out, steps=40 if mode is PRESET else 5, **settings)
    after = checkpoint.read(newest(out))
    np.testing.assert_array_equal(after["buffers/3.weight"], before["parameters/3.weight"])
    moved = np.abs(after["parameters/0.weight"] - before["buffers/0.weight"]).max()
    assert moved > 0 if mode is PRESET else moved == pytest.approx(0.01, rel=1e-3)  # Adam's first step


def test_a_metric_gets_nested_arguments(shared, monkeypatch):
    def nest(*arguments, flat=TorchModel.metric_arguments):
        outputs, targets = flat(*arguments)
        return (outputs,), {"a": targets, "b": [targets + 1]}

    monkeypatch.setattr(TorchModel, "metric_arguments", nest)
    assert train(shared / "run", **prepare(shared, {}, metric="nested")[0])[-1].test_metric == 1


@pytest.mark.parametrize("mode", [{}, PIPELINE, PRESET], ids=str)
def test_each_warning_of_any_rank_is_noted_once(shared, monkeypatch, mode):
    def warn(model, seed, step, *key):
        if step in (1, 2):
            model.warnings = [*model.warnings, "warning: all", f"warning: {COMM.rank}"]

    monkeypatch.setattr(TorchModel, "begin", warn)
    settings, code = prepare(shared, mode)
    code["COUNTS"] = mode is not PRESET
    train(shared / "run", **settings)
    notes = summary(shared / "run")["notes"]
    assert notes.count("warning: all") == notes.count(f"warning: {COMM.size - 1}") == 1
