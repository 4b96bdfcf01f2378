"""Parameters, outputs and targets keep their meaning, or the run is refused."""

import io
import itertools

import pytest
import torch
from mpi4py import MPI
from rich.console import Console
from support.train_folders import cache, shared
from support.training import own_code, rows, train
from torch import nn
from torch.nn import functional

from hpcdist.errors import AgreedError
from hpcdist.train.pytorch.losses import Criterion
from hpcdist.train.pytorch.targets import TargetError
from hpcdist.train.pytorch.torch_inputs import TensorBatch
from hpcdist.train.pytorch.torch_parameters import MemoryTies

__all__ = ["cache", "shared"]  # fixtures

pytestmark = [pytest.mark.mpi, pytest.mark.filterwarnings("ignore:.*torch.jit")]

CODE = """
import torch
from torch import nn
from torch.nn import functional

X = torch.randn(24, 4)
SCALE = nn.Parameter(torch.ones(()))

def data():
    return [(x, x.sin()) for x in X], [(x, x.sin()) for x in X[:4]]

def dicts():
    return tuple([{"x": x, "y": y} for x, y in split] for split in data())

def masks():
    return [(x, x[:1] > 0) for x in X]

def grey_masks():
    return [(x, 255 * torch.ones(1, dtype=torch.uint8)) for x in X]

def one_logit():
    return nn.Linear(4, 1)

class Plain(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(4, 4), nn.Linear(4, 4)

    def forward(self, x):
        return self.second(self.first(x).tanh())

class Keywords(Plain):
    def forward(self, x, **kwargs):
        return super().forward(x)

class Whole(Plain):
    def forward(self, batch):
        return super().forward(batch["x"])

def scripted():
    return torch.jit._script.script(Plain())

def traced():
    return torch.jit._trace.trace(Plain(), X)

class Thawing(Plain):
    passes = 0

    def forward(self, x):
        self.passes += self.training
        self.first.requires_grad_(self.passes > 1)
        return super().forward(x)

def unfrozen():
    module = Thawing()
    module.first.requires_grad_(False)
    return module

class Listed(Plain):
    def __init__(self):
        super().__init__()
        self.blocks = [nn.Linear(4, 4)]
        self.gain = torch.ones(4, requires_grad=True)

    def forward(self, x):
        return self.blocks[0](super().forward(x)) * self.gain

class Ramped(Plain):
    steps = 0

    def forward(self, x):
        self.steps += self.training
        return super().forward(x) * min(1, self.steps / 20)

class Faded(Plain):
    steps = 0

    def factor(self):
        self.steps += self.training
        return min(1, self.steps / 20)

    def forward(self, x):
        return super().forward(x) * self.factor()

class Late(Plain):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return super().forward(x) * (1 if self.calls < 5000 else 2)

class Tallied(Plain):
    def __init__(self):
        super().__init__()
        self.tally = {"steps": 0, "ramp": 20}

    def forward(self, x):
        self.tally["steps"] += self.training
        return super().forward(x) * min(1, self.tally["steps"] / self.tally["ramp"])

class Centred(Plain):
    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(()), persistent=False)
        self.register_buffer("constant", torch.ones(()), persistent=False)

    def forward(self, x):
        if self.training:
            self.mean.lerp_(x.mean(), 0.1)
        return super().forward(x - self.mean) * self.constant

class Averaged(Plain):
    mean = torch.zeros(())

    def forward(self, x):
        if self.training:
            self.mean = 0.9 * self.mean + 0.1 * x.mean()
        return super().forward(x - self.mean)

class Filed(Plain):
    def __init__(self):
        super().__init__()
        self.stats = {"mean": torch.zeros(())}

    def forward(self, x):
        if self.training:
            self.stats["mean"] = 0.9 * self.stats["mean"] + 0.1 * x.mean()
        return super().forward(x - self.stats["mean"])

class Counting(Plain):
    calls = longest = 0

    def forward(self, x):
        self.calls += 1
        self.latest = x + self.training
        if len(x) > self.longest:
            self.longest, self.ones = len(x), torch.ones(len(x), 1)
        return super().forward(x) * self.ones[: len(x)]

def tied():
    module = Plain()
    module.second.weight = nn.Parameter(module.first.weight.t())
    return module

def spectral():
    return nn.utils.spectral_norm(nn.Linear(4, 4))

class Waves(nn.Module):
    def __init__(self):
        super().__init__()
        self.odd = nn.Parameter(torch.ones(1))
        self.phase = nn.Parameter(torch.tensor(1 + 1j))
        self.modes = nn.Parameter(torch.randn(3, 3, dtype=torch.cfloat))
        self.fixed = nn.Parameter(torch.randn(3, dtype=torch.cfloat), requires_grad=False)

    def forward(self, x):
        return torch.fft.irfft(torch.fft.rfft(x * self.odd) @ self.modes.conj() * self.phase + self.fixed)

class Forces(Plain):
    def forward(self, x):
        return torch.autograd.grad(super().forward(x.requires_grad_()).sum(), x, create_graph=True)[0]

class Grid(Plain):
    def __init__(self):
        super().__init__()
        self.points = torch.ones(4, requires_grad=True)

    def forward(self, x):
        return x * torch.autograd.grad(super().forward(self.points).sum(), self.points, create_graph=True)[0]

def scaled(output, y):
    return functional.mse_loss(output * SCALE, y)

def labels():
    return [(x, int(x.argmax())) for x in X]

def one_hot():
    return [(x, torch.eye(4)[y]) for x, y in labels()]

def several_labels():
    return [(x, torch.tensor([1.0, 0, 1, 0])) for x in X]

def squares():
    return [(x.outer(x), x.argsort()) for x in X]

def sigmoid():
    return nn.Sequential(nn.Linear(4, 1), nn.Sigmoid())

def softmax():
    return nn.Sequential(Plain(), nn.Softmax(1))

def scripted_softmax():
    return torch.jit._script.script(softmax())

def log_softmax():
    return nn.Sequential(Plain(), nn.LogSoftmax(1))

class Squashed(Plain):
    def forward(self, x):
        return super().forward(x).sigmoid()[:, 0].clamp(1e-6, 1 - 1e-6)

class Gated(Plain):
    def forward(self, x):
        return (self.first(x).sigmoid() * self.second(x).abs() / 9)[:, :1]

def convolution():
    return nn.Conv1d(4, 4, 1)

def hooked(hook):
    module = Plain()
    module.first.weight.register_hook(hook)
    return module

def clamping():
    return hooked(lambda gradient: gradient.clamp(-100, 100))

def masking():
    return hooked(lambda gradient: 0.1 * gradient * torch.eye(4))

def watching():
    return hooked(lambda gradient: None)

def clamping_afterwards():
    def clamp(weight):
        weight.grad.clamp_(-1, 1)

    module = Plain()
    module.first.weight.register_post_accumulate_grad_hook(clamp)
    return module

class Temporary(Plain):
    def forward(self, x):
        return super().forward(nn.Parameter(x))

def classes(output, y):
    return functional.cross_entropy(output, y)
"""


@pytest.fixture
def run(shared):
    """Return a function that trains, and returns the output and the losses."""
    settings = own_code(shared, CODE)
    numbers = itertools.count()

    def run(model, flags=None, **others):
        text = io.StringIO()
        out = shared / str(next(numbers))
        given = {"batch": 8, "warmup": 0, "steps": 3} | settings(model=model, **others) | (flags or {})
        train(out, console=Console(file=text, width=999), **given)
        return MPI.COMM_WORLD.bcast(text.getvalue()), [row.loss for row in rows(out)]

    return run


@pytest.mark.parametrize(
    ("model", "others", "words"),
    [
        ("unfrozen", {}, "first.bias, first.weight. Each is frozen"),
        ("Listed", {}, "blocks.0.bias, blocks.0.weight, gain. Each is no parameter"),
        ("Plain", {"loss": "scaled"}, "SCALE of the loss"),
        ("tied", {}, "trained apart: first.weight with second.weight"),
        ("Ramped", {}, "result depends on steps, which training changes"),
        ("Faded", {}, "result depends on steps, which training changes"),
        ("Centred", {}, "result depends on mean, which"),
        ("Averaged", {}, "result depends on mean, which"),
        ("Filed", {}, r"result depends on stats\['mean'\], which"),
        ("Late", {}, "result depends on calls"),
        ("Tallied", {}, r"result depends on tally\['steps'\], which"),
        ("clamping", {}, "hooks of first.weight are not linear"),
        ("clamping_afterwards", {}, "hooks of first.weight are not linear"),
    ],
)
def test_a_parameter_that_pytorch_would_train_otherwise_is_refused(run, model, others, words):
    with pytest.raises(AgreedError, match=words):
        run(model, **others)


def test_counters_and_caches_without_effect_are_allowed(run):
    assert run("Counting")[1] == run("Plain")[1]


@pytest.mark.parametrize(
    ("model", "data", "loss", "words"),
    [
        ("sigmoid", "masks", "binary_cross_entropy", "remove its last Sigmoid"),
        ("Squashed", "masks", "binary_cross_entropy", "remove its last Sigmoid"),
        ("softmax", "labels", "auto", "remove its last Softmax"),
        ("scripted_softmax", "labels", "cross_entropy", "remove its last Softmax"),
        ("Plain", "one_hot", "auto", "add --loss cross_entropy"),
        ("Plain", "several_labels", "cross_entropy", "their sum is not 1"),
        ("convolution", "squares", "auto", "on the second or on the last axis"),
    ],
)
def test_a_loss_that_would_misread_the_output_or_the_targets_is_refused(run, model, data, loss, words):
    with pytest.raises(AgreedError, match=words):
        run(model, {"loss": loss}, data=data)


@pytest.mark.parametrize(
    ("model", "data", "loss"),
    [
        ("sigmoid", "masks", "auto"),
        ("Gated", "masks", "binary_cross_entropy"),
        ("softmax", "one_hot", "mse"),
        ("Plain", "squares", "auto"),
    ],
)
def test_a_loss_that_fits_is_accepted(run, model, data, loss):
    assert len(run(model, {"loss": loss}, data=data)[1]) == 3


def test_log_probabilities_and_one_hot_targets_have_the_losses_of_logits_and_labels(run):
    expected = pytest.approx(run("Plain", data="labels")[1], rel=1e-5)
    assert run("log_softmax", data="labels")[1] == expected
    assert run("Plain", {"loss": "cross_entropy"}, data="one_hot")[1] == expected


def test_a_stored_run_resumes_despite_an_objection(run, shared, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("hpcdist.train.run.refuse_objections", lambda reasons: None)
        run("tied")
    text, _ = run("tied", {"resume": str(shared / "0/checkpoints/step-00000003"), "steps": 5})
    assert "warning: tensors that are tied by their memory alone" in text


def test_a_stored_run_does_not_resume_in_new_code_with_an_objection(run, shared):
    run("Plain", data="labels")
    with pytest.raises(AgreedError, match="remove its last Softmax"):
        run("softmax", {"resume": str(shared / "0/checkpoints/step-00000003"), "steps": 5}, data="labels")


@pytest.mark.parametrize(
    "model", ["Thawing", "spectral", "Waves", "Forces", "Grid", "masking", "watching", "Temporary"]
)
def test_modules_that_train_as_in_pytorch_are_accepted(run, model):
    text, losses = run(model)
    assert "DDP" not in text
    assert len(losses) == 3


@pytest.mark.parametrize("model", ["Keywords", "Whole", "scripted", "traced"])
def test_other_forms_of_a_module_have_its_losses(run, model):
    plain, other = (map(float, run(name, data="dicts")[1]) for name in ("Plain", model))
    assert [*other] == pytest.approx([*plain], rel=1e-5)


def test_views_are_ties_only_if_they_overlap():
    module = nn.Module()
    module.left, module.right = map(nn.Parameter, torch.ones(4, 4).chunk(2, 1))
    assert not MemoryTies(module).objections()
    module.row = module.right[1]
    assert "right with row" in MemoryTies(module).objections()[0]


def test_masks_point_to_the_binary_loss(run):
    assert "add --loss binary_cross_entropy" in run("one_logit", data="masks")[0]
    assert "test accuracy" in run("one_logit", {"loss": "binary_cross_entropy"}, data="masks")[0]
    for flags, others in (({"loss": "cross_entropy"}, {}), ({}, {"loss": "classes"})):
        with pytest.raises(AgreedError, match=r"\[\d, 1\] .* \[\d, 1\]: .* always 0; use --loss binary_cross_entropy"):
            run("one_logit", flags, data="masks", **others)
    with pytest.raises(AgreedError, match="from 0 to 1, got 255"):
        run("one_logit", {"loss": "binary_cross_entropy"}, data="grey_masks")


def loss_of(name, output, target):
    return Criterion(name, torch.device("cpu"))(output, TensorBatch(len(target), (), {}, target, {}, False))


@pytest.mark.parametrize("name", ["auto", "mse", "binary_cross_entropy"])
def test_elementwise_targets_may_be_flattened_but_not_permuted(name):
    output, target = torch.randn(5, 2, 3, 4), torch.rand(5, 2, 3, 4) > 0.5
    reference = functional.binary_cross_entropy_with_logits if "binary" in name else functional.mse_loss
    for same in (target, target.flatten(1), target.flatten(2).double(), target[:, None].byte()):
        assert loss_of(name, output, same).mean == pytest.approx(reference(output, target.float()))
    for axes in [*itertools.permutations((1, 2, 3))][1:]:
        with pytest.raises(TargetError, match=r"\[5, 2, 3, 4\] .* permute"):
            loss_of(name, output, target.permute(0, *axes))


def test_labels_fit_either_class_axis_with_or_without_a_channel():
    logits, labels = torch.randn(5, 3, 6, 4), torch.randint(3, (5, 6, 4))
    last = logits.movedim(1, -1)
    one_hot = functional.one_hot(labels, 3).movedim(-1, 1)
    for pair in ((logits, labels[:, None]), (last, labels.byte()), (last, labels[..., None]), (logits, one_hot)):
        assert loss_of("cross_entropy", *pair).mean == pytest.approx(functional.cross_entropy(logits, labels))
    for wrong in (labels.mT, labels.float()):
        with pytest.raises(TargetError, match="class labels must"):
            loss_of("cross_entropy", logits, wrong)


def test_a_batch_as_long_as_the_number_of_classes_keeps_the_class_axis():
    logits, labels = torch.randn(5, 3, 3), torch.randint(3, (5, 3))
    criterion = Criterion("auto", torch.device("cpu"))
    criterion.class_axis = 1
    result = criterion(logits, TensorBatch(5, (), {}, labels, {}, False))
    assert result.mean == pytest.approx(functional.cross_entropy(logits, labels))


@pytest.mark.parametrize(
    ("function", "warns"),
    [
        (lambda error, mask: error[mask].mean(), True),
        (lambda error, mask: (error * mask).sum() / mask.sum(), True),
        (lambda error, mask: error.where(mask, torch.nan).nanmean(), True),
        (lambda error, mask: error[mask | True].mean(), False),
        (lambda error, mask: error.mean() / torch.tensor(3.0), False),
        (lambda error, mask: (error[mask].mean(), mask.sum()), False),
    ],
)
def test_a_mean_over_a_varying_selection_is_reported(function, warns):
    criterion = Criterion("auto", torch.device("cpu"))
    criterion.function = function
    criterion.end_trial()
    for mask in (torch.ones(2, 3) > 0, torch.eye(3) > 0):
        criterion(torch.ones(mask.shape), TensorBatch(len(mask), (), {}, mask, {}, False))
    assert len(criterion.warnings) == warns


def test_a_zero_in_place_of_the_usual_loss_has_no_weight():
    criterion = Criterion("auto", torch.device("cpu"))
    criterion.function = lambda output, y: functional.mse_loss(output, y) if y.any() else output.sum() * 0
    calls = (TensorBatch(2, (), {}, y, {}, False) for y in (torch.ones(2, 3), torch.zeros(2, 3)))
    assert [criterion(torch.ones(2, 3), call).weight for call in calls] == [6, 0]


def test_complex_and_padded_targets():
    output, target = torch.randn(2, 5, 3, dtype=torch.cfloat)
    assert loss_of("auto", output, target).mean == pytest.approx((output - target).abs().square().mean())
    with pytest.raises(TargetError, match="only the targets are complex"):
        loss_of("mse", output.real, target)
    result = loss_of("binary_cross_entropy", torch.tensor([2.0, -9.0]), torch.tensor([1, -100]))
    assert (result.mean.item(), *result[1:]) == pytest.approx((0.126928, 1, 1, 1), rel=1e-5)
