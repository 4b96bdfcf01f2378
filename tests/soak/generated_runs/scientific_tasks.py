"""Tasks with the samples and modules of scientific models. Unlike those of tasks.py, they need not run on a release."""

import math
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import h5py
import numpy as np
import torch
from torch import nn
from torch.nn import functional
from torch.utils._pytree import tree_map
from torch.utils.data import default_collate

from soak.generated_runs.tasks import FEATURES, WIDTH, Task


class Spectral(nn.Module):
    """Has a complex matrix, and a complex vector, which must get no weight decay."""

    def __init__(self, real):
        super().__init__()
        modes = WIDTH // 2 + 1
        self.mixing = nn.Parameter(torch.randn(modes, modes, dtype=real.to_complex()) / modes)
        self.offset = nn.Parameter(torch.randn(modes, dtype=real.to_complex()))

    def forward(self, x):
        spectrum = torch.fft.rfft(x.to(self.mixing.dtype.to_real()))
        return x + torch.fft.irfft(spectrum @ self.mixing + self.offset).to(x.dtype)


class TiedByMemory(nn.Module):
    def __init__(self, real):
        super().__init__()
        self.encoder = nn.Parameter(torch.randn(WIDTH, 3, dtype=real) / WIDTH)
        self.decoder = nn.Parameter(self.encoder.t())

    def forward(self, x):
        return x + (x @ self.encoder).tanh() @ self.decoder


class Unfrozen(nn.Module):
    """Needs a gradient from its second pass on."""

    def __init__(self, real):
        super().__init__()
        self.passes = 0
        self.thawed = nn.Parameter(torch.rand(WIDTH, dtype=real) + 0.5, requires_grad=False)

    def forward(self, x):
        self.passes += self.training
        self.thawed.requires_grad_(self.passes > 1)
        return x * self.thawed


class Toggled(nn.Module):
    """Starts trainable, and is frozen in every third pass, the first included."""

    def __init__(self, real):
        super().__init__()
        self.layer = nn.Linear(WIDTH, WIDTH, dtype=real)
        self.register_buffer("passes", torch.tensor(0))

    def forward(self, x):
        if self.training:
            self.layer.requires_grad_(bool(self.passes % 3))
            self.passes += 1
        return x + self.layer(x)


class Unregistered(nn.Module):
    def __init__(self, real):
        super().__init__()
        self.listed = [nn.Parameter(torch.linspace(0.5, 1.5, WIDTH, dtype=real))]

    def forward(self, x):
        return x * self.listed[0].to(x.device)


class LearnedLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.log_variance = nn.Parameter(torch.tensor(0.3))

    def forward(self, output, y):
        return functional.mse_loss(output, y) / self.log_variance.exp() + self.log_variance


class Wrapper(nn.Module):
    def __init__(self, body):
        super().__init__()
        self.body = body


class TwoInputs(Wrapper):
    def forward(self, a, b):
        return self.body(a - 2 * b)


class NestedInputs(Wrapper):
    def forward(self, x, conditions):
        low, high = conditions["range"]
        return self.body(x * conditions["scale"] + low - 2 * high)


class Keywords(Wrapper):
    def forward(self, x, **kwargs):
        return self.body(x)


class EnergyAndForces(Wrapper):
    def forward(self, x):
        energy = self.body(x.requires_grad_()).sum(1)
        (gradient,) = torch.autograd.grad(energy.sum(), x, create_graph=True)
        return energy, -gradient


class Derivative(EnergyAndForces):
    def forward(self, x):
        return super().forward(x)[1]


class ReadByThreads:
    """A data set whose thread pool starts at the first read, as dask's does."""

    def __init__(self, samples):
        self.samples = samples

    @cached_property
    def pool(self):
        return ThreadPoolExecutor(1)

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        return self.pool.submit(self.samples.__getitem__, index).result()


class Form(NamedTuple):
    """The shapes of one sample's output and target, the target's dtype, --loss, and a module around the layers."""

    output: tuple[int, ...] = (2,)
    target: tuple[int, ...] = (2,)
    dtype: torch.dtype = torch.float32
    loss: str = "auto"
    wrapper: type[Wrapper] | None = None


BINARY, OWN = "binary_cross_entropy", "own"
ARRAY_FORMS = {  # their samples are pairs of arrays, so a file can hold them
    "field": Form((2, 3, 5), (2, 3, 5)),
    "flat_target": Form((2, 3), (6,)),
    "flat_output": Form((6,), (2, 3), torch.float64),
    "unit_output": Form((1,), ()),
    "unit_target": Form((2, 3), (2, 3, 1)),
    "counts": Form((2, 3), (2, 3), torch.int32, "mse"),
    "segments": Form((4, 2, 3), (2, 3), torch.uint8),
    "mask": Form((1, 2, 3), (2, 3), torch.bool, BINARY),
    "binary_label": Form((1,), (), torch.int64, BINARY),
    "real_mask": Form((1, 4, 5), (1, 4, 5)),
    "transposed": Form((2, 3, 5), (3, 5, 2)),
    "one_logit": Form((1, 2, 3), (2, 3), torch.int64, "cross_entropy"),
    "derivative": Form(target=(FEATURES,), wrapper=Derivative),
    "scripted": Form(),
    "learned_loss": Form(loss=OWN),
}
FORMS = ARRAY_FORMS | {
    "two_inputs": Form(wrapper=TwoInputs),
    "nested_inputs": Form(wrapper=NestedInputs),
    "keywords": Form(wrapper=Keywords),
    "forces": Form(loss=OWN, wrapper=EnergyAndForces),
    "nested_targets": Form(loss=OWN, wrapper=EnergyAndForces),
}
BINARY_KINDS = ("mask", "binary_label", "real_mask", "one_logit")
FORCE_KINDS = ("forces", "nested_targets")
LAYERS = {
    "complex": Spectral,
    "scripted_layer": lambda real: torch.jit._script.script(nn.Linear(WIDTH, WIDTH, dtype=real)),
    "toggled": Toggled,
    "tied_by_memory": TiedByMemory,
    "unfrozen": Unfrozen,
    "unregistered": Unregistered,
}
SCIENTIFIC_TRAITS = (*LAYERS, "thread_pool")
SCRIPTABLE_TRAITS = ("batch_norm", "dropout", "frozen", "tied", "unused", "tied_by_memory", "thread_pool")


@dataclass(frozen=True)
class ScientificTask(Task):
    """A task of any kind and traits. If `data_file` names an HDF5 or .npz file, the run reads its samples there."""

    data_file: str = ""

    @property
    def form(self):
        return FORMS.get(self.kind)

    def settings(self, file):
        settings = super().settings(file)
        if self.form:
            settings["loss"] = f"{file}:loss" if self.form.loss == OWN else self.form.loss
        if self.data_file:
            settings |= {"data": self.data_file, "preprocess": "none"}
        return settings

    def _body(self):
        *layers, head = super()._body()
        layers += [make(head.weight.dtype) for trait, make in LAYERS.items() if trait in self.traits]
        if not self.form:
            return nn.Sequential(*layers, head)
        return nn.Sequential(*layers, nn.Linear(WIDTH, math.prod(self.form.output)), nn.Unflatten(1, self.form.output))

    def model(self):
        module = super().model()
        if self.kind == "scripted":
            return torch.jit._script.script(module)
        return self.form.wrapper(module) if self.form and self.form.wrapper else module

    def _sample(self):
        if not self.form:
            return super()._sample()
        x = torch.randn(FEATURES)
        y = torch.randn(self.form.target) + x[0]
        if self.kind in BINARY_KINDS:
            y = y > 0
        elif not self.form.dtype.is_floating_point:
            y = (y + 2).clamp(0, 3)
        y = y.to(self.form.dtype)
        return {
            "two_inputs": (x, x.cos(), y),
            "nested_inputs": (x, {"scale": x[:1], "range": (x.sin(), x.cos())}, y),
            "keywords": {"x": x, "y": y},
            "forces": (x, (x.cos().sum(), x.sin())),
            "nested_targets": (x, {"energy": x.cos().sum(), "per_atom": {"forces": x.sin()}}),
        }.get(self.kind, (x, y))

    def data(self):
        training, *evaluated = super().data()
        return ReadByThreads(training) if "thread_pool" in self.traits else training, *evaluated

    def write(self, splits):
        """Write the training and the test set to `data_file`."""
        arrays = {
            (split, name): values.numpy()
            for split, samples in zip(("train", "test"), splits, strict=True)
            for name, values in zip("xy", default_collate([*samples]), strict=True)
        }
        if self.data_file.endswith(".npz"):
            np.savez(self.data_file, **{f"{name}_{split}": values for (split, name), values in arrays.items()})
            return
        with h5py.File(self.data_file, "w") as file:
            file.update({f"{split}/{name}": values for (split, name), values in arrays.items()})

    def criterion(self):
        """Return the function or module that --loss names."""
        return LearnedLoss() if self.kind == "learned_loss" else self.loss

    def loss(self, output, y):
        if not self.form:
            return super().loss(output, y)
        if self.kind in FORCE_KINDS:
            energy, forces = y if self.kind == "forces" else (y["energy"], y["per_atom"]["forces"])
            return 0.1 * functional.mse_loss(output[0], energy) + functional.mse_loss(output[1], forces)
        if self.kind == "segments":
            return functional.cross_entropy(output, y.long())
        function = functional.binary_cross_entropy_with_logits if self.form.loss == BINARY else functional.mse_loss
        return function(output, y.to(output.dtype).view_as(output))

    def metric(self, outputs, targets):
        if self.kind not in FORCE_KINDS:
            return super().metric(outputs, targets)
        return self.loss(outputs, targets)

    def expected_metric(self, outputs, samples):
        """Return the metric of a set of samples, given the outputs for its batches."""
        if self.kind in FORCE_KINDS:
            return self.metric([*map(torch.cat, zip(*outputs, strict=True))], default_collate(samples)[1])
        return self.metric(torch.cat([output.flatten(1)[:, :1] for output in outputs]), samples)

    def run(self, module, samples):
        if not self.form:
            return super().run(module, samples)
        device = next(module.parameters()).device
        batch = tree_map(lambda values: values.to(device), default_collate(samples))
        *inputs, y = batch.values() if self.kind == "keywords" else batch
        output = module(*inputs)
        return output, self.criterion()(output, y) * len(samples), len(samples)
