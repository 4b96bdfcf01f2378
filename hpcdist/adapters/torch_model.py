"""A PyTorch module as a `Model`, so that hpcdist's trainers, optimizers, codecs and checkpoints work on it.

The module's trained parameters become views of the caller's flat vector. If the gradient has half precision, the module
runs under autocast. A pipeline passes half-precision parameters, of which the module gets float32 copies.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from hpcdist.adapters.arrays import to_numpy, to_tensor
from hpcdist.adapters.losses import Criterion, Result, predictions_in
from hpcdist.adapters.torch_inputs import Call, Feeder
from hpcdist.adapters.torch_stage import gradients_of, has_reentrant_checkpoint, main_output
from hpcdist.adapters.torch_trial import Findings, parts_of, uncompiled
from hpcdist.models.layers import Arrays, Intermediates, Layer, NameCallback, SavedActivations
from hpcdist.models.model import AwaitedArrays, Model, Tally, ignore_name, views

NO_SAMPLES = np.empty(0, np.float32)  # passes through a pipeline in place of an empty batch, which many modules refuse


def _memory_format(parameter: Tensor) -> torch.memory_format | None:
    """Return the memory format of a parameter that is not in C order, which the flat vector always has."""
    layout = {4: torch.channels_last, 5: torch.channels_last_3d}.get(parameter.ndim)
    return (
        layout if layout and not parameter.is_contiguous() and parameter.is_contiguous(memory_format=layout) else None
    )


def _shared_array(tensor: Tensor) -> np.ndarray:
    """Return an array with the memory of `tensor`. NumPy and HDF5 lack bfloat16, so that is viewed as uint16."""
    tensor = tensor.detach()
    array: np.ndarray = (tensor.view(torch.uint16) if tensor.dtype is torch.bfloat16 else tensor).numpy()
    return array


class TorchLayer(Layer):
    """One part of a module, as a layer of a pipeline stage.

    Args:
        module: The part.
        names: By id, the state dict key of each tensor in the whole module, and of each submodule's extra state.
        model: The model that the layer belongs to.
    """

    def __init__(self, module: nn.Module, names: Mapping[int, str], model: TorchModel) -> None:
        self.module, self._model = module, model
        self.trained = {names[id(each)]: each for each in module.parameters() if each.requires_grad}
        super().__init__({name: tuple(each.shape) for name, each in self.trained.items()})
        parts = (*module.parameters(), *module.buffers(), *module.modules())
        self.untrained = [name for each in parts if (name := names.get(id(each))) and name not in self.trained]
        self._formats = {name: layout for name, each in self.trained.items() if (layout := _memory_format(each))}

    def accept(self, x: np.ndarray, dtype: np.dtype) -> np.ndarray:
        """Return the only input of the module."""
        if not len(x):
            return NO_SAMPLES
        call = self._model.feeder(x)
        return to_numpy(*call.args, *call.kwargs.values())

    @contextmanager
    def bound(self, weights: Arrays, dtype: torch.dtype = torch.float32) -> Iterator[None]:
        """Point the parameters at `weights` for a forward pass, under autocast if they or `dtype` are 16-bit."""
        before = {}
        for name, parameter in self.trained.items():
            values = to_tensor(weights[name])
            if values.itemsize < 4:
                dtype = values.dtype
                values = values.float()
            layout = self._formats.get(name)
            parameter.data = values.contiguous(memory_format=layout) if layout else values
            before[name] = values, parameter.data_ptr(), parameter._version
        with torch.autocast("cpu", dtype) if dtype.itemsize < 4 else torch.autocast("cpu", enabled=False):
            yield
        for name, (values, address, version) in before.items():
            parameter = self.trained[name]
            if parameter.data_ptr() != address or parameter._version != version:  # assigned, or changed in place
                self._model.rewritten.add(name)
                if parameter.data_ptr() != values.data_ptr():
                    values.copy_(parameter.data)

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, SavedActivations]:
        """Run the module, and return its output and its autograd graph."""
        if x.shape == NO_SAMPLES.shape:
            return x, None
        given = to_tensor(x)
        given.requires_grad_(given.is_floating_point() or given.is_complex())
        with self.bound(weights):
            y = main_output(self.module(given.clone()))  # the module may work in place
        return to_numpy(y), (given, y)

    def by_input(
        self, weights: Arrays, kept: SavedActivations, delta: np.ndarray, wanted: bool = True
    ) -> tuple[np.ndarray, Intermediates]:
        """Return the input gradient, and the weight gradients, which autograd computes in the same call."""
        if kept is None or delta.shape == NO_SAMPLES.shape:
            return NO_SAMPLES, {}
        given, y = kept
        leaves = {**self.trained, **({"": given} if wanted and given.requires_grad else {})} if y.requires_grad else {}
        found = dict(zip(leaves, gradients_of(y, to_tensor(delta).to(y.dtype), [*leaves.values()]), strict=True))
        by_given = found.pop("", None)
        return NO_SAMPLES if by_given is None else to_numpy(by_given), found

    def by_weights(self, kept: SavedActivations, owed: Intermediates, gradients: Arrays, ready: NameCallback) -> None:
        """Write the weight gradients that `by_input` computed."""
        for name in self.trained:
            self._model.write_gradient(name, gradients[name], owed.get(name))
            ready(name)


class TorchModel(Model):
    """A `torch.nn.Module` on the CPU as a model of `hpcdist train`. An `nn.Sequential` has a layer for each child.

    Args:
        make: Creates the module in training mode, with the same values at every call and on every rank. All its
            trained parameters are float32, or all are float64.
        module: A result of `make`.
        criterion: The loss.
        findings: The result of a trial of another result of `make`.
    """

    weighs_targets = runs_user_code = has_autocast = can_accumulate = True
    rewritten: set[str]
    used: set[str]

    def __init__(
        self, make: Callable[[], nn.Module], module: nn.Module, criterion: Criterion, findings: Findings
    ) -> None:
        self._call = module
        module = uncompiled(module)
        self.module, self._make, self._criterion, self._has_initial_values = module, make, criterion, True
        self.mixes_samples = findings.mixes_samples
        self.feeder = Feeder(module, criterion.name == "auto", findings.inputs, findings.targets)
        self.least_batch, self.depends_on_split = findings.least_batch, findings.depends_on_split
        self.notes = findings.notes
        self.pipeline_obstacle = findings.pipeline_obstacle if self._call is module else "it is compiled as a whole"
        self.rewritten, self.used, self._targets_per_sample = set(), set(), findings.targets_per_sample
        self._stateful = {
            f"{path}._extra_state".lstrip("."): each
            for path, each in module.named_modules(remove_duplicate=False)
            if type(each).get_extra_state is not nn.Module.get_extra_state
        }
        state = module.state_dict(keep_vars=True)
        keys = {key: each for key, each in state.items() if isinstance(each, Tensor) and key not in self._stateful}
        names = {id(each): key for key, each in reversed((keys | self._stateful).items())}  # the first of tied ones
        self._whole = TorchLayer(module, names, self)
        super().__init__(*(TorchLayer(each, names, self) for each in parts_of(module)))
        untrained = {name: keys[name] for name in self._whole.untrained if name in keys}
        self._frozen = {name: (each, each.data) for name, each in untrained.items() if isinstance(each, nn.Parameter)}
        self.frozen = {name: _shared_array(values) for name, (_, values) in self._frozen.items()}
        self._buffers = {name: each for name, each in untrained.items() if name not in self._frozen}
        self._arrays = {name: _shared_array(each) for name, each in self._buffers.items()}
        self.viewed_dtypes = {name: "bfloat16" for name, each in untrained.items() if each.dtype is torch.bfloat16}
        embeddings = (each for each in module.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag))
        renormed = (names.get(id(each.weight)) for each in embeddings if each.max_norm is not None)
        self.rewritten.update(name for name in renormed if name in self._frozen)
        self._unset = [
            (f"{path}.{name}".lstrip("."), each._buffers, name)
            for path, each in module.named_modules()
            for name, buffer in each._buffers.items()
            if buffer is None and name not in each._non_persistent_buffers_set
        ]
        self.state_dict_names = {key: names[id(each)] for key, each in keys.items()}
        self._modes = [(each, each.training) for each in module.modules()]

    @property
    def buffers(self) -> Arrays:
        """The module's buffers, as arrays that share their memory. Raise ValueError if one has changed its shape."""
        for name, owner, key in self._unset:
            if owner[key] is not None:
                raise ValueError(f"the buffer {name} was None at the start; register it with its final shape")
        for name, known in self._buffers.items():
            now = self.module.get_buffer(name)
            if now is not known or now.data_ptr() != self._arrays[name].ctypes.data:  # the module assigned a tensor
                if now.shape != self._arrays[name].shape:
                    raise ValueError(f"the buffer {name} has changed its shape; keep it in get_extra_state() instead")
                known.data = torch.from_numpy(self._arrays[name]).view(known.dtype).copy_(now.detach())
                owner, _, attribute = name.rpartition(".")
                setattr(self.module.get_submodule(owner), attribute, known)
        return self._arrays

    def extra_state(self) -> dict[str, Any]:
        """Return the results of the submodules' `get_extra_state`, by their keys in the state dict."""
        return {key: each.get_extra_state() for key, each in self._stateful.items()}

    def load_extra_state(self, state: Mapping[str, Any]) -> None:
        """Pass values of `extra_state` to `set_extra_state`."""
        for key in sorted(state.keys() & self._stateful.keys()):
            if type(each := self._stateful[key]).set_extra_state is not nn.Module.set_extra_state:
                each.set_extra_state(state[key])

    def initialize(self, seed: int, elsewhere: Container[str] = ()) -> np.ndarray:
        """Return the module's initial parameters as one vector, and free the module's own copy of them."""
        initial = self._whole.trained if self._has_initial_values else uncompiled(self._make()).state_dict()
        dtype = next(iter(self._whole.trained.values())).dtype
        parameters = np.zeros(self.size, np.float64 if dtype is torch.float64 else np.float32)
        for name, place in views(parameters, self.shapes).items():
            if name not in elsewhere:
                to_tensor(place).copy_(initial[name].detach())
            self._whole.trained[name].data = torch.zeros((), dtype=dtype).expand(place.shape)
        self._has_initial_values = False
        return parameters

    def use_threads(self, count: int) -> None:
        """Set the number of PyTorch's threads."""
        torch.set_num_threads(count)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Put the module in evaluation mode without autograd for the duration of a `with` block."""
        self.module.eval()
        try:
            with torch.no_grad():
                yield
        finally:
            self.module.train()
            for module, mode in self._modes:
                module.training = mode

    def _run(self, weights: Arrays, call: Call, dtype: torch.dtype = torch.float32) -> tuple[Result, Any]:
        with self._whole.bound(weights, dtype):
            result, output = self._criterion.run(self._call, call)
        for name, (parameter, values) in self._frozen.items():
            if parameter.data_ptr() != values.data_ptr():
                parameter.data = values.copy_(parameter.data)
                self.rewritten.add(name)
        return self._in_samples(result), output

    def _in_samples(self, result: Result) -> Result:
        """Scale a loss's weight to about the number of samples, which keeps summed gradients within float16's range."""
        return result._replace(weight=result.weight / self._targets_per_sample)

    def evaluate_batch(self, parameters: np.ndarray, x: np.ndarray, y: np.ndarray, keep: bool) -> tuple[Tally, Any]:
        """Evaluate a batch in one forward pass; see `Model.evaluate_batch`."""
        if not len(x):
            return Tally(), None
        with self.evaluating():
            result, output = self._run(views(parameters, self.shapes), self.feeder(x, y))
        return _tally(result), self.metric_arguments(output, x, y) if keep else None

    def metric_arguments(self, output: Any, x: np.ndarray, y: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the module's logits or first output, and the targets."""
        predictions = to_tensor(output).float() if isinstance(output, np.ndarray) else predictions_in(output)
        target = self.feeder(x, y).target
        if predictions is None or not isinstance(target, Tensor | None):
            raise ValueError("--metric FILE.py:FUNCTION needs a module's output and targets that are tensors")
        return to_numpy(predictions), y if target is None else to_numpy(target)

    def for_metric(self, values: np.ndarray) -> Tensor:
        """Return the values as a tensor."""
        return to_tensor(values)

    def loss(self, parameters: np.ndarray, x: np.ndarray, y: np.ndarray) -> Tally:
        """Evaluate a batch without computing gradients."""
        return self.evaluate_batch(parameters, x, y, keep=False)[0]

    def loss_of_output(self, output: np.ndarray, x: np.ndarray, y: np.ndarray) -> tuple[Any, ...]:
        """Return the fields of a batch's `Tally`, and the gradient of its loss sum."""
        if not len(x):
            return *Tally(), NO_SAMPLES
        given = to_tensor(output)
        given = given.to(torch.promote_types(given.dtype, torch.float32)).requires_grad_()
        result = self._in_samples(self._criterion(given.clone(), self.feeder(x, y)))
        if result.weight and result.mean.requires_grad:  # it does not during evaluation
            (result.mean * result.weight).backward()
        return *_tally(result), to_numpy(torch.zeros_like(given) if given.grad is None else given.grad)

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
        accumulate: bool = False,
    ) -> Tally:
        """Run the forward and backward passes; see `Model.loss_and_gradient`. Unused parameters get zeros."""
        places, pending = views(gradient, self.shapes), dict(self._whole.trained)

        def hand_over(name: str) -> None:
            parameter = pending.pop(name)
            if parameter.grad is not None and result and not result.weight:  # it may be 0 / 0
                parameter.grad.zero_()
            self.write_gradient(name, places[name], parameter.grad, accumulate)
            parameter.grad = None
            ready(name)

        awaited = AwaitedArrays(views(parameters, self.shapes), need)
        weights = {name: awaited[name] for name in self.shapes}
        result = self._run(weights, self.feeder(x, y), to_tensor(gradient[:1]).dtype)[0] if len(x) else None
        if result and (result.weight or result.mean.requires_grad):
            early = {} if has_reentrant_checkpoint(result.mean) else pending  # nested passes may add to one twice
            hooks = [
                each.register_post_accumulate_grad_hook(lambda _, name=name: hand_over(name))
                for name, each in early.items()
            ]
            try:
                (result.mean * (scale * result.weight)).backward()
            finally:
                for hook in hooks:
                    hook.remove()
        for name in reversed([*pending]):
            hand_over(name)
        return _tally(result) if result else Tally()

    def write_gradient(self, name: str, place: np.ndarray, values: Tensor | None, accumulate: bool = False) -> None:
        """Write the gradient of a parameter to `place`, or zeros if it got none. With `accumulate`, add it."""
        if values is not None:
            target = to_tensor(place)
            (target.add_ if accumulate else target.copy_)(values.detach().to_dense())
            self.used.add(name)
        elif not accumulate:
            place[...] = 0

    def calibrate(self, parameters: np.ndarray, batches: Iterable[tuple[np.ndarray, np.ndarray]]) -> None:
        """Set the BatchNorm statistics to their mean over `batches`."""
        kind = nn.modules.batchnorm._BatchNorm
        momenta = {each: each.momentum for each in self.module.modules() if isinstance(each, kind) and each.training}
        for each in momenta:
            each.reset_running_stats()
            each.momentum = None
        with torch.no_grad():
            for x, y in batches if momenta else ():
                self._run(views(parameters, self.shapes), self.feeder(x, y))
        for each, momentum in momenta.items():
            each.momentum = momentum


def _tally(result: Result) -> Tally:
    loss = result.mean.item() * result.weight if result.weight else 0.0  # a mean of no targets is NaN
    return Tally(loss, result.correct, result.weight, result.labelled)
