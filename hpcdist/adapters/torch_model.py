"""A PyTorch module as a `Model`, so that hpcdist's trainers, optimizers, codecs and checkpoints work on it.

The module's trained parameters become views of the caller's flat float32 vector. If that vector has half precision, the
module runs under autocast on float32 copies of it.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from hpcdist.adapters.arrays import to_numpy, to_tensor
from hpcdist.adapters.losses import Inputs, loss_of
from hpcdist.adapters.torch_stage import gradients_of, has_reentrant_checkpoint, main_output
from hpcdist.data.from_code import LABELS
from hpcdist.models.layers import Arrays, Intermediates, Layer, NameCallback, SavedActivations
from hpcdist.models.model import AwaitedArrays, Model, Number, ignore_name, views
from hpcdist.util.user_code import seed_generators


class TorchLayer(Layer):
    """One part of a module, as a layer of a pipeline stage.

    Args:
        module: The part.
        names: The name of each trained parameter and untrained tensor in the whole module, by id.
        takes_codes: Whether the whole module expects integers, such as token numbers.
    """

    def __init__(self, module: nn.Module, names: Mapping[int, str], takes_codes: bool) -> None:
        self.module, self._takes_codes = module, takes_codes
        self.trained = {names[id(each)]: each for each in module.parameters() if each.requires_grad}
        super().__init__({name: tuple(each.shape) for name, each in self.trained.items()})
        tensors = (*module.parameters(), *module.buffers())
        self.untrained = [names[id(each)] for each in tensors if id(each) in names and not each.requires_grad]

    def accept(self, x: np.ndarray, dtype: np.dtype) -> np.ndarray:
        """Convert samples to float32, or to int64 if the module expects integers."""
        if x.dtype.names:
            return x
        return x.astype(np.int64 if self._takes_codes and x.dtype.kind in "iu" else np.float32, copy=False)

    def bound(self, weights: Arrays) -> AbstractContextManager[Any]:
        """Point the parameters at `weights`, and return the autocast context for their dtype."""
        dtype = torch.float32
        for name, parameter in self.trained.items():
            values = to_tensor(weights[name])
            parameter.data, dtype = values.float(), values.dtype
        return torch.autocast("cpu", dtype) if dtype != torch.float32 else torch.autocast("cpu", enabled=False)

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, SavedActivations]:
        """Run the module, and return its output and its autograd graph."""
        given = to_tensor(x)
        given.requires_grad_(given.is_floating_point())
        with self.bound(weights):
            y = main_output(self.module(given.clone()))  # the module may work in place
        return to_numpy(y), (given, y)

    def by_input(
        self, weights: Arrays, kept: SavedActivations, delta: np.ndarray, wanted: bool = True
    ) -> tuple[np.ndarray, Intermediates]:
        """Return the input gradient, and the weight gradients, which autograd computes in the same call."""
        given, y = kept
        leaves = {**self.trained, **({"": given} if wanted and given.requires_grad else {})} if y.requires_grad else {}
        found = dict(zip(leaves, gradients_of(y, to_tensor(delta).to(y.dtype), [*leaves.values()]), strict=True))
        by_given = found.pop("", None)
        return to_numpy(torch.zeros_like(given) if by_given is None else by_given), found

    def by_weights(self, kept: SavedActivations, owed: Intermediates, gradients: Arrays, ready: NameCallback) -> None:
        """Write the weight gradients that `by_input` computed."""
        for name in self.trained:
            _write(gradients[name], owed.get(name))
            ready(name)


class TorchModel(Model):
    """A `torch.nn.Module` on the CPU as a model of `hpcdist train`. An `nn.Sequential` has a layer for each child.

    Args:
        make: Creates the module, with the same values at every call and on every rank.
        loss: The name of the loss; see `losses.loss_of`.
        test_batch: Samples per forward pass during evaluation.
        module: A result of `make`, if the caller already has one.

    Raises:
        ValueError: The module has no trained parameters, or has some that are not supported.
    """

    def __init__(
        self, make: Callable[[], nn.Module], loss: str = "auto", test_batch: int = 256, module: nn.Module | None = None
    ) -> None:
        self.module = module = _prepared(make() if module is None else module)
        self._make, self._loss, self.test_batch = make, loss_of(loss), test_batch
        self._passes_labels, self._has_initial_values = loss == "auto", True
        keys = {key: each for key, each in module.state_dict(keep_vars=True).items() if isinstance(each, Tensor)}
        names = {id(each): key for key, each in reversed(keys.items())}  # a tied tensor has its first name
        first = next(each for each in module.modules() if any(True for _ in each.parameters(recurse=False)))
        takes_codes = isinstance(first, nn.Embedding | nn.EmbeddingBag)
        self._whole = TorchLayer(module, names, takes_codes)
        super().__init__(*(TorchLayer(each, names, takes_codes) for each in _parts_of(module)))
        untrained = {name: keys[name] for name in self._whole.untrained}
        self.frozen = {name: each.numpy() for name, each in untrained.items() if isinstance(each, nn.Parameter)}
        self._buffers = {name: each for name, each in untrained.items() if not isinstance(each, nn.Parameter)}
        self.state_dict_names = {key: names[id(each)] for key, each in keys.items()}
        self._modes = [(each, each.training) for each in module.modules()]

    @property
    def buffers(self) -> Arrays:
        """The module's buffers, as arrays that share their memory."""
        for name, known in self._buffers.items():
            if (now := self.module.get_buffer(name)) is not known:  # the module assigned a new tensor
                owner, _, attribute = name.rpartition(".")
                setattr(self.module.get_submodule(owner), attribute, known.copy_(now.detach()))
        return {name: each.numpy() for name, each in self._buffers.items()}

    def initialize(self, seed: int, elsewhere: Container[str] = ()) -> np.ndarray:
        """Return the module's initial parameters as one float32 vector, and free the module's own copy of them."""
        initial = self._whole.trained if self._has_initial_values else _prepared(self._make()).state_dict()
        parameters = np.zeros(self.size, np.float32)
        for name, place in views(parameters, self.shapes).items():
            if name not in elsewhere:
                _write(place, initial[name])
            self._whole.trained[name].data = torch.zeros(()).expand(place.shape)
        self._has_initial_values = False
        return parameters

    def use_threads(self, count: int) -> None:
        """Set the number of PyTorch's threads."""
        torch.set_num_threads(count)

    def begin(self, *key: int) -> None:
        """Seed the generators that dropout and the like draw from."""
        seed_generators(*key)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Put the module in evaluation mode without autograd for the duration of a `with` block."""
        self.module.eval()
        try:
            with torch.no_grad():
                yield
        finally:
            for module, mode in self._modes:
                module.training = mode

    def _inputs(self, x: np.ndarray) -> Inputs:
        if not x.dtype.names:
            return to_tensor(self.accept(x, x.dtype)).clone()
        fields = {name: to_tensor(x[name].copy()) for name in x.dtype.names}
        return {name: each.float() if each.is_floating_point() else each.long() for name, each in fields.items()}

    def _run(self, x: np.ndarray, y: np.ndarray) -> tuple[Tensor, float]:
        """Return the mean loss and the accuracy of a batch."""
        inputs = self._inputs(x)
        if isinstance(inputs, Tensor):
            return self._loss(self.module(inputs), inputs, to_tensor(y))
        given = {name: each for name, each in inputs.items() if name != LABELS or self._passes_labels}
        return self._loss(self.module(**given), inputs, to_tensor(y))

    def loss(self, parameters: np.ndarray, x: np.ndarray, y: np.ndarray) -> tuple[Number, Number]:
        """Return the sum of the losses of the samples and the number of correct predictions, which may be NaN."""
        total = correct = 0.0
        with self.evaluating(), self._whole.bound(views(parameters, self.shapes)):
            for part in (slice(first, first + self.test_batch) for first in range(0, len(x), self.test_batch)):
                loss, accuracy = self._run(x[part], y[part])
                total, correct = total + loss.item() * len(x[part]), correct + accuracy * len(x[part])
        return total, correct

    def loss_of_output(self, output: np.ndarray, x: np.ndarray, y: np.ndarray) -> tuple[Number, Number, np.ndarray]:
        """Return the sum of the losses, the number of correct predictions, and the gradient of that sum."""
        if not len(x):
            return 0.0, 0.0, output
        with torch.enable_grad():
            result = to_tensor(output).float().requires_grad_()
            loss, accuracy = self._loss(result, self._inputs(x), to_tensor(y))
            (loss * len(x)).backward()
        return loss.item() * len(x), accuracy * len(x), to_numpy(result.grad)

    def loss_and_gradient(
        self,
        parameters: np.ndarray,
        x: np.ndarray,
        y: np.ndarray,
        gradient: np.ndarray,
        *,
        need: NameCallback = ignore_name,
        ready: NameCallback = ignore_name,
        scale: float = 1.0,
    ) -> tuple[Number, Number]:
        """Run the forward and backward passes; see `Model.loss_and_gradient`. Unused parameters get zeros."""
        places, pending = views(gradient, self.shapes), dict(self._whole.trained)

        def hand_over(name: str) -> None:
            parameter = pending.pop(name)
            _write(places[name], parameter.grad)
            parameter.grad = None
            ready(name)

        total = correct = 0.0
        autocast = self._whole.bound(AwaitedArrays(views(parameters, self.shapes), need))
        if len(x):
            with autocast:
                loss, accuracy = self._run(x, y)
            early = {} if has_reentrant_checkpoint(loss) else pending  # nested passes may add to a gradient twice
            hooks = [
                each.register_post_accumulate_grad_hook(lambda _, name=name: hand_over(name))
                for name, each in early.items()
            ]
            try:
                (loss * (scale * len(x))).backward()
            finally:
                for hook in hooks:
                    hook.remove()
            total, correct = loss.item() * len(x), accuracy * len(x)
        for name in reversed([*pending]):
            hand_over(name)
        return total, correct

    def calibrate(self, parameters: np.ndarray, batches: Iterable[tuple[np.ndarray, np.ndarray]]) -> None:
        """Set the BatchNorm statistics to their mean over `batches`."""
        kind = nn.modules.batchnorm._BatchNorm
        momenta = {each: each.momentum for each in self.module.modules() if isinstance(each, kind) and each.training}
        for each in momenta:
            each.reset_running_stats()
            each.momentum = None
        with torch.no_grad(), self._whole.bound(views(parameters, self.shapes)):
            for x, y in batches if momenta else ():
                self._run(x, y)
        for each, momentum in momenta.items():
            each.momentum = momentum


def _prepared(module: nn.Module) -> nn.Module:
    """Check a module, and put it in float32 and in training mode. Submodules that it set to evaluation stay so."""
    for name, each in module.named_parameters():
        if nn.parameter.is_lazy(each):
            raise ValueError(f"{name} is not initialized; call the module once on a sample before you return it")
        if each.is_complex() or not each.is_cpu:
            raise ValueError(f"parameters must be real and on the CPU, but {name} is {each.dtype} on {each.device}")
    if not any(each.requires_grad for each in module.parameters()):
        raise ValueError("the module has no parameters to train")
    return (module if module.training else module.train()).float()


def _parts_of(module: nn.Module) -> list[nn.Module]:
    is_chain = isinstance(module, nn.Sequential) and type(module).forward is nn.Sequential.forward
    if not is_chain or module._parameters or module._buffers or module._forward_hooks or module._forward_pre_hooks:
        return [module]
    return [part for child in module for part in _parts_of(child)]


def _write(place: np.ndarray, values: Tensor | None) -> None:
    if values is None:
        place[...] = 0
    else:
        to_tensor(place).copy_(values.detach().to_dense())
