"""`hpcdist train` with a PyTorch module: it follows plain PyTorch, resumes to the same bits, and exports."""

import runpy

import pytest
import torch
from click.testing import CliRunner
from mpi4py import MPI
from safetensors.torch import load_file
from support.train_folders import cache, shared
from support.training import alone, close, losses, own_code, train
from torch.nn import functional

from hpcdist.cli.main import main
from hpcdist.errors import AgreedError
from hpcdist.train import evaluate
from hpcdist.util.user_code import call_seeded

__all__ = ["cache", "shared"]  # fixtures

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
CODE = """
import threading
import torch
from torch import nn
from torch.utils.data import TensorDataset

class Locked(nn.Sequential):
    def get_extra_state(self):
        return {"lock": threading.Lock()}  # it can be neither pickled nor copied

    def set_extra_state(self, state):
        raise AssertionError("nothing was stored")

class Counting(nn.Sequential):
    passes = 0

    def forward(self, x):
        self.passes += self.training
        return super().forward(x)

    def get_extra_state(self):
        return self.passes

    def set_extra_state(self, state):
        self.passes = state

class Spoiling(Counting):
    def get_extra_state(self):
        return self.passes if self.passes < 4 else object()

def counting():
    return Counting(nn.Flatten(), nn.Linear(36, 3))

def spoiling():
    return Spoiling(nn.Flatten(), nn.Linear(36, 3))

def locked():
    return Locked(nn.Flatten(), nn.Linear(36, 3))

def data():
    x = torch.randn(700, 1, 6, 6, generator=torch.Generator().manual_seed(0))
    y = x.reshape(-1, 3, 12).sum(2).argmax(1)
    return TensorDataset(x[:600], y[:600]), TensorDataset(x[600:], y[600:])

def plain():
    layers = [nn.Flatten(), nn.Linear(36, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 16)]
    model = nn.Sequential(*layers, nn.Linear(16, 16), nn.Linear(16, 3))
    model[5].weight = model[3].weight
    model[1].bias.requires_grad_(False)
    return model

def cnn():
    first = [nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(inplace=True), nn.Flatten(), nn.Dropout(0.1)]
    return nn.Sequential(*first, nn.Linear(64, 16), nn.BatchNorm1d(16), nn.Linear(16, 3))

def smoothed(output, y):
    return nn.functional.cross_entropy(output, y, label_smoothing=0.5)

def tokens():
    return [{"input_ids": (torch.arange(8) + i) % 11, "text": "dropped"} for i in range(330)]

class Bigram(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head, self.unused = nn.Embedding(11, 8), nn.Linear(8, 11), nn.Linear(2, 2)
        self.head.weight = self.embedding.weight

    def forward(self, input_ids):
        return self.head(self.embedding(input_ids).tanh())

def renormed():
    return nn.Sequential(nn.Embedding(11, 8, max_norm=1.0), nn.Linear(8, 11))

def lazy():
    return nn.LazyLinear(3)
"""


@pytest.fixture
def own(shared):
    settings = own_code(shared, CODE)
    return lambda model, **others: settings(model=model, **others)


def test_full_batch_steps_match_plain_pytorch(shared, own):
    settings = own("plain", loss="smoothed")
    log = train(shared, batch=600, epochs=5, policy="constant", warmup=0, weight_decay=0.0, **settings)
    model, (x, y) = call_seeded(settings["model"], 5), call_seeded(settings["data"], 0)[0].tensors
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for row in log:
        optimizer.zero_grad()
        (loss := functional.cross_entropy(model(x), y, label_smoothing=0.5)).backward()
        optimizer.step()
        assert row.loss == pytest.approx(loss.item(), rel=1e-5)
    assert len(log) == 5


@pytest.mark.parametrize(
    "settings", [{"split": True, "optimizer": "lamb"}, {"pp": COMM.size, "accumulate": 2}], ids=["split", "pipeline"]
)
def test_tied_and_frozen_parameters_match_a_single_rank(shared, own, settings):
    single = {name: each for name, each in settings.items() if name == "optimizer"}
    assert close(train(shared / "all", **own("plain"), **settings), alone(shared, **own("plain"), **single), 1e-4)


@pytest.mark.parametrize(
    "settings",
    [{}, {"precision": "bfloat16", "codec": "dgc:0.1"}, {"pp": COMM.size, "split": True, "accumulate": 2}],
    ids=str,
)
def test_batch_norm_and_dropout_resume_to_the_same_bits_and_export(shared, own, settings):
    code = own("cnn")
    log = train(shared / "whole", epochs=3, checkpoint_every=8, **code, **settings)
    resume = str(shared / "whole" / "checkpoints" / "step-00000008")
    assert train(shared / "resumed", epochs=3, resume=resume, **code) == log[8:]
    assert log[-1].test_accuracy > 0.6
    if "precision" in settings:
        return
    _, message = evaluate._evaluate(shared / "resumed", code["data"], COMM, model=code["model"])
    assert f"test loss {log[-1].test_loss:.4f}" in message
    if COMM.rank == 0:
        file = shared / "model.safetensors"
        assert (
            CliRunner().invoke(main, ["checkpoint", "export", f"{shared}/whole/checkpoints", str(file)]).exit_code == 0
        )
        functions = runpy.run_path(shared / "own.py")
        model, (x, y) = functions["cnn"]().eval(), functions["data"]()[1].tensors
        model.load_state_dict(load_file(file))
        assert functional.cross_entropy(model(x), y).item() == pytest.approx(log[-1].test_loss, rel=1e-5)


def test_language_model_learns_from_dict_samples(shared, own):
    found = losses(train(shared, epochs=10, optimizer="adam", learning_rate=0.1, **own("Bigram", data="tokens")))
    assert found[-1] < found[0] / 2


def test_reproducible_training_with_batch_norm_and_dropout_has_the_log_of_one_rank(shared, own):
    settings = {"reproducible": True, "clip": 0.5, "epochs": 1, **own("cnn")}
    assert train(shared / "all", split=True, **settings) == alone(shared, **settings)


def test_reproducible_training_refuses_a_model_that_writes_to_a_parameter(shared, own):
    with pytest.raises(AgreedError, match=r"its forward pass writes to the parameter 0\.weight"):
        train(shared, reproducible=True, **own("renormed", data="tokens"))


def test_lazy_module_is_refused(shared, own):
    with pytest.raises(AgreedError, match="weight is not initialized"):
        train(shared, **own("lazy"))


def test_extra_state_that_cannot_be_saved_is_refused_before_the_first_step(shared, own):
    with pytest.raises(AgreedError, match="_extra_state: a value of type lock cannot be saved"):
        train(shared, **own("locked"))
    assert not [*shared.rglob("log.csv")]


def test_extra_state_that_a_step_makes_unsavable_stops_the_run(shared, own):
    with pytest.raises(AgreedError, match="_extra_state: a value of type object cannot be saved"):
        train(shared, **own("spoiling"))


@pytest.mark.mpi(min_size=2)
def test_a_preset_refuses_extra_state_that_changes(shared, own):
    with pytest.raises(AgreedError, match="_extra_state changes in training"):
        train(shared, preset="local-sgd", **own("counting"))
