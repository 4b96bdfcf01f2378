"""A loop under `Run` that changes what no state dict holds: its loss, a layer, or a setting that `forward` reads."""

from argparse import Namespace
from functools import partial

import pytest
from mpi4py import MPI
from support.run_cases import assert_exact, finished, stopped

from hpcdist import ArgumentError, Run

torch = pytest.importorskip("torch")
nn = torch.nn

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
temperature = 1.0


class Fade(nn.Module):
    def __init__(self):
        super().__init__()
        self.steps = 0

    def forward(self, x):
        self.steps += 1
        return x * min(1, self.steps / 20)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.hidden = nn.utils.spectral_norm(nn.Linear(3, 3))
        self.activation = nn.Tanh()
        self.config = Namespace(scale=1.0, label="", dtype=None)
        self.factors = {"last": 1.0}
        self.offsets = torch.zeros(3)
        self.has_skip = False
        self.depth = 1
        self.fade = Fade()
        self.calls = 0
        self.longest = 0
        self.ramp = None

    def forward(self, x):
        if self.calls == 0:
            self.hidden.register_forward_hook(lambda _, __, y: 2 * y)
        self.calls += 1
        if len(x) > self.longest:
            self.longest, self.ramp = len(x), torch.arange(len(x))[:, None]
        for _ in range(self.depth):
            x = self.activation(self.hidden(x)) + self.has_skip * x
        return self._scaled(self.fade(x) + self.offsets + self.ramp[: len(x)])

    def _scaled(self, x):
        return (
            x.to(getattr(torch, self.config.dtype or "float32"))
            * self.config.scale
            * self.factors["last"]
            / temperature
        )


def train(folder, tick, change="", repeats=False, **options):
    global temperature
    temperature = 1.0
    torch.manual_seed(0)
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    criterion = nn.CrossEntropyLoss()
    penalty = torch.abs
    logged = nn.L1Loss()
    run = Run(folder, model=model, optimizer=optimizer, **options)
    for epoch in run.epochs(4):
        match change if epoch == 1 or (repeats and epoch) else "":
            case "model.has_skip":
                model.has_skip = True
            case "model.depth":
                model.depth = 2
            case "model.config.scale":
                model.config.scale = 2.0
            case "model.factors.last":
                model.factors["last"] = 2.0
            case "model.offsets":
                model.offsets = torch.arange(3.0)
            case "model.activation":
                model.activation = nn.Sigmoid()
            case "criterion":
                criterion = nn.MultiMarginLoss()
            case "criterion.label_smoothing":
                criterion = nn.CrossEntropyLoss(label_smoothing=0.3)
            case "criterion.weight":
                criterion.weight = torch.tensor([1.0, 2.0, 3.0])
            case "penalty":
                penalty = partial(torch.pow, exponent=2)
            case "logged":
                logged = nn.MSELoss()
                model.config.label = ("not read",)
                vars(model.config).update(dtype="float32")  # as a library's save does
            case "temperature":
                temperature = 2.0
        for i, _ in run.enumerate(range(3)):
            optimizer.zero_grad()
            output = model(torch.eye(3) + i)
            (criterion(output, torch.arange(3)) + penalty(output).mean()).backward()
            optimizer.step()
            tick(run)
        print(logged(model(torch.ones(5, 3)), torch.zeros(5, 3)))
    return model.hidden.bias.tolist(), model.has_skip, model.depth


@pytest.mark.parametrize("change", ["", "model.has_skip", "model.depth", "model.config.scale", "logged"])
def test_a_resume_keeps_the_plain_settings_and_counters_of_the_layers(shared_folder, change):
    loop = partial(train, change=change)
    assert_exact(loop, shared_folder, COMM, (2, 7, 10))
    assert finished(loop, shared_folder / "disturbed")[1:] == finished(loop, shared_folder / "other")[1:]


@pytest.mark.parametrize(
    "change",
    [
        "model.factors.last",
        "model.offsets",
        "model.activation",
        "criterion",
        "criterion.label_smoothing",
        "criterion.weight",
        "penalty",
    ],
)
@pytest.mark.parametrize("step", [7, 11])
def test_a_resume_that_does_not_repeat_a_choice_is_refused(shared_folder, change, step):
    stopped(train, shared_folder / "run", step, COMM, change=change)
    with pytest.raises(ArgumentError, match=f"the stopped run had set {change} to"):
        finished(train, shared_folder / "run", change=change)
    expected = finished(train, shared_folder / "whole", change=change)
    assert finished(train, shared_folder / "run", change=change, repeats=True) == expected


def test_alternating_layers_and_a_sparse_attribute_resume_without_a_warning(shared_folder, caplog):
    def fit(folder, tick):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(2, 2), nn.Tanh())
        model.graph = torch.eye(2).to_sparse()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        run = Run(folder, model=model, optimizer=optimizer)
        for epoch in run.epochs(3):
            model[1] = nn.Sigmoid() if epoch % 2 else nn.Tanh()
            for _ in run.enumerate(range(2)):
                model(torch.ones(2)).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
                tick(run)
        return model[0].weight.tolist()

    assert_exact(fit, shared_folder, COMM, (3, 4))
    assert not [text for text in caplog.messages if "could not check" in text]


def test_a_lost_choice_may_be_listed_as_harmless(shared_folder):
    stopped(train, shared_folder / "run", 7, COMM, change="penalty")
    expected = finished(train, shared_folder / "whole", change="penalty")
    assert finished(train, shared_folder / "run", change="penalty", harmless=["penalty"]) != expected


def test_a_global_that_forward_reads_blocks_a_resume(shared_folder):
    stopped(train, shared_folder, 7, COMM, change="temperature")
    with pytest.raises(ArgumentError, match="temperature would be reset"):
        finished(train, shared_folder, change="temperature")


def test_a_variable_that_the_function_of_a_schedule_reads_blocks_a_resume(shared_folder):
    def fit(folder, tick):
        weight = nn.Parameter(torch.ones(1))
        optimizer = torch.optim.SGD([weight], 0.1)
        factor = 1.0
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: factor)
        run = Run(folder, weight=weight, optimizer=optimizer, scheduler=scheduler)
        for _ in run.epochs(3):
            for _ in run.enumerate(range(2)):
                weight.sum().backward()
                optimizer.step()
                tick(run)
            factor /= 2
            scheduler.step()

    stopped(fit, shared_folder, 3, COMM)
    with pytest.raises(ArgumentError, match="factor would be reset"):
        finished(fit, shared_folder)
