"""A PyTorch module as a `Model`, so that hpcdist's trainers, optimizers, codecs and checkpoints work on it.

The module's trained parameters become views of the caller's flat vector. If the gradient has half precision, the module
runs under autocast. A pipeline passes half-precision parameters, of which the module gets float32 copies. On a GPU
the vectors are CuPy arrays, and the host does not wait for the GPU during the passes.

If `forward` writes to a parameter, as an embedding with `max_norm` does, all ranks get the changed elements. If the
frozen weights exceed 16 MiB, changes to them are merged only for such embeddings.

A parameter that no rank uses is left out of the step. `get_extra_state()` is copied and saved like a buffer. A value
that cannot be saved is refused, and so is extra state that changes under `--preset`. With `--pp` and `--precision`, a
stage's parameters are rounded before autocast, and writes to them last for one pass only.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import compress
from operator import attrgetter, is_, ne
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import keystr, tree_leaves_with_path, tree_map_only, tree_map_with_path

from hpcdist.adapters.arrays import as_complex, as_real, to_array, to_tensor
from hpcdist.adapters.torch_watching import BufferPlaces, GradientHooks, graph_of, has_checkpoint, unfrozen
from hpcdist.data.sample_source import Samples
from hpcdist.device import accelerator_of
from hpcdist.device.buffers import address_of
from hpcdist.device.foreign import as_array
from hpcdist.device.kinds import Device
from hpcdist.errors import SettingError
from hpcdist.models.layers import Arrays, Intermediates, Layer, NameCallback, SavedActivations
from hpcdist.models.model import Model, Tally, ignore_name
from hpcdist.optim.layers import FIRST_AXIS, views
from hpcdist.train.pytorch.losses import Criterion, Number, Result, output_of, predictions_in
from hpcdist.train.pytorch.torch_inputs import TensorBatch
from hpcdist.train.pytorch.torch_parameters import ParameterCheck, memory_format_of
from hpcdist.train.pytorch.torch_trial import Findings, parts_of, uncompiled
from hpcdist.util.recorder import HANDING_OVER, RECORDER

if TYPE_CHECKING:
    from hpcdist.train.pytorch.torch_gpu import Uploader
    from hpcdist.train.pytorch.torch_overlap import WeightGate

NO_SAMPLES = np.empty(0, np.float32)  # passes through a pipeline in place of an empty batch, which many modules refuse
UNGATED = nullcontext()


def _shared_array(tensor: Tensor) -> np.ndarray:
    """Return an array with the memory of `tensor`. NumPy and HDF5 lack bfloat16, so that is viewed as uint16."""
    tensor = tensor.detach()
    tensor = tensor.view(torch.uint16) if tensor.dtype is torch.bfloat16 else tensor
    array: np.ndarray = as_array(tensor) if tensor.is_cuda else tensor.numpy()
    return array


class TorchLayer(Layer):
    """Consecutive parts of a module, as a layer of a pipeline stage with one autograd graph.

    Args:
        module: The part.
        names: By id, the state dict key of each tensor in the whole module, and of each submodule's extra state.
        model: The model that the layer belongs to.
    """

    def __init__(self, module: nn.Module, names: Mapping[int, str], model: TorchModel) -> None:
        self.module, self._model = module, model
        self.trained = {names[id(each)]: each for each in module.parameters() if each.requires_grad}
        super().__init__({name: tuple(as_real(each.detach()).shape) for name, each in self.trained.items()})
        parts = (*module.parameters(), *module.buffers(), *module.modules())
        self.untrained = [name for each in parts if (name := names.get(id(each))) and name not in self.trained]
        self.frozen_size = sum(weight.numel() for weight in module.parameters() if not weight.requires_grad)
        self._formats = {name: layout for name, each in self.trained.items() if (layout := memory_format_of(each))}
        self._has_script = any(isinstance(part, torch.jit.ScriptModule) for part in module.modules())
        self._arrays: list[Any] = [None] * len(self.trained)  # the weights of the last pass
        self._addresses: list[int] = []  # of those arrays

    def accept(self, x: np.ndarray, dtype: np.dtype) -> Any:
        """Return the only input of the module as an array, or within a `TensorBatch` if it is to get no gradient."""
        if not len(x):
            return NO_SAMPLES
        call = self._model.feeder(x)
        (value,) = *call.args, *call.kwargs.values()
        # A reentrant checkpoint computes its weights' gradients only if its input needs one.
        return to_array(value) if isinstance(value, Tensor) and self.trained else call._replace(args=(value,))

    @contextmanager
    def bound(self, weights: Arrays, dtype: torch.dtype = torch.float32) -> Iterator[None]:
        """Point the parameters at `weights` for a forward pass, under autocast if they or `dtype` are 16-bit."""
        dtype = self._bind(weights) or dtype
        before = self._versions()
        kind = self._model.device.type
        autocast = torch.autocast(kind, dtype) if dtype.itemsize < 4 else torch.autocast(kind, enabled=False)
        # TorchScript optimizes a module after its first passes. Under autocast, a resumed run would round differently.
        with autocast, torch.jit.optimized_execution(not (self._has_script and dtype.itemsize < 4)):
            yield
        for name, parameter in compress(self.trained.items(), map(ne, before, self._versions())):
            self._model.rewritten.add(name)
            values = self._model.tensor_of(weights[name])
            if parameter.data_ptr() != values.data_ptr() and values.itemsize >= 4:
                values.copy_(as_real(parameter.data))

    def _bind(self, weights: Arrays) -> torch.dtype | None:
        """Set the parameters that are not views of `weights` already. Return the weights' dtype if it is 16-bit."""
        arrays = [*map(weights.__getitem__, self.trained)]
        stale: Iterable[tuple[str, Tensor]] = self.trained.items()
        if all(map(is_, arrays, self._arrays)):
            stale = compress(stale, map(ne, map(Tensor.data_ptr, self.trained.values()), self._addresses))
        else:
            self._arrays = arrays
            self._addresses = [*map(address_of, arrays)]
        half = None
        for name, parameter in stale:
            values = self._model.tensor_of(weights[name])
            if values.itemsize < 4:
                half = values.dtype
                values = values.float()
            if parameter.is_complex():
                values = as_complex(values, parameter.shape)
            layout = self._formats.get(name)
            parameter.data = values.contiguous(memory_format=layout) if layout else values
        return half

    def _versions(self) -> list[tuple[int, int]]:
        """Return, for each parameter, what changes if the module assigns to it or changes it in place."""
        parameters = self.trained.values()
        return [*zip(map(Tensor.data_ptr, parameters), map(attrgetter("_version"), parameters), strict=True)]

    def forward(self, weights: Arrays, x: Any) -> tuple[Any, SavedActivations]:
        """Run the module, and return its output and its autograd graph."""
        from hpcdist.adapters.torch_stage import StagePass, is_tensor_tuple  # only a pipeline needs that module

        def run(inputs: Any) -> Any:
            result = self.module(x.args[0] if isinstance(x, TensorBatch) else inputs)
            return result if is_tensor_tuple(result) else output_of(result)

        if _is_empty(x):
            return x, None
        with self.bound(weights):
            passed = StagePass(run, () if isinstance(x, TensorBatch) else x)
        return passed.output(), passed

    def by_input(
        self, weights: Arrays, kept: SavedActivations, delta: Any, wanted: bool = True
    ) -> tuple[Any, Intermediates]:
        """Return the input gradient, and the weight gradients, which autograd computes in the same call."""
        if kept is None or _is_empty(delta):
            return NO_SAMPLES, {}
        self._model.parameter_check.inspect(graph_of(*kept.outputs))
        with unfrozen(self.trained.values()):  # a later micro-batch may have frozen them
            by_input, by_weights = kept.backward(delta, [*self.trained.values()], wanted)
        return by_input, dict(zip(self.trained, by_weights, strict=True))

    def by_weights(self, kept: SavedActivations, owed: Intermediates, gradients: Arrays, ready: NameCallback) -> None:
        """Write or add the weight gradients that `by_input` computed."""
        for name in reversed(self.trained):
            self._model.write_gradient(name, gradients[name], owed.pop(name, None), self.accumulates)
            ready(name)


def _is_empty(values: Any) -> bool:
    return not isinstance(values, tuple) and values.shape == NO_SAMPLES.shape


class TorchModel(Model):
    """A `torch.nn.Module` as a model of `hpcdist train`. An `nn.Sequential` has a layer for each child.

    Args:
        make: Creates the module in training mode, with the same values at every call and on every rank. All its
            trained parameters are float32 or complex64, or all have double precision.
        module: A result of `make`.
        criterion: The loss.
        findings: The result of a trial of another result of `make`.
        device: Where the passes run. If `module` is not there yet, `hold` moves parts of it.
        uploader: Copies the batches to `device`, or is None on the CPU.
    """

    weighs_targets = runs_user_code = has_autocast = can_accumulate = reads_all_first = True
    output_axis = FIRST_AXIS
    rewritten: set[str]
    used: set[str]
    _gate: WeightGate | None = None

    def __init__(
        self,
        make: Callable[[], nn.Module],
        module: nn.Module,
        criterion: Criterion,
        findings: Findings,
        device: torch.device,
        uploader: Uploader | None,
    ) -> None:
        self.device = device
        self.uploads_batches = uploader is not None
        self._tensors: dict[tuple[Any, ...], Tensor] = {}
        self._kept_tensors: dict[int, Tensor] = {}  # by the id of each view of `keep_views`
        self._call = module
        module = uncompiled(module)
        self.module, self._make, self._criterion, self._has_initial_values = module, make, criterion, True
        self.mixes_samples = findings.mixes_samples
        self.feeder = findings.feeder(module, criterion, uploader)
        self.least_batch, self.depends_on_split = findings.least_batch, findings.depends_on_split
        self.notes = findings.notes
        self.objections = findings.objections
        self.pipeline_obstacle = findings.pipeline_obstacle if self._call is module else "it is compiled as a whole"
        self.rewritten, self.used, self._targets_per_sample = set(), set(), findings.targets_per_sample
        self._stateful = {
            f"{path}._extra_state".lstrip("."): each
            for path, each in module.named_modules(remove_duplicate=False)
            if type(each).get_extra_state is not nn.Module.get_extra_state
        }
        state = module.state_dict(keep_vars=True)
        keys = {key: each for key, each in state.items() if isinstance(each, Tensor) and key not in self._stateful}
        stored = set(map(id, keys.values()))
        for key, parameter in module.named_parameters():
            if parameter.requires_grad and id(parameter) not in stored:  # a state_dict() of the user's own
                keys[key] = parameter
        names = {id(each): key for key, each in reversed((keys | self._stateful).items())}  # the first of tied ones
        self._names = names
        self._whole = TorchLayer(module, names, self)
        self._hooks = GradientHooks(self._whole.trained)
        self.parameter_check = ParameterCheck(
            module, self._whole.trained.values(), criterion.function, findings.differentiates
        )
        criterion.end_trial()
        self.warnings = criterion.warnings
        self._differentiates = findings.differentiates
        super().__init__(*(TorchLayer(each, names, self) for each in parts_of(module)))
        untrained = {name: keys[name] for name in self._whole.untrained if name in keys}
        self._view_untrained(untrained)
        viewed = {name: tensor for name, tensor in untrained.items() if tensor.dtype is torch.bfloat16}
        viewed |= {name: parameter for name, parameter in self._whole.trained.items() if parameter.is_complex()}
        self.viewed_dtypes = {name: str(tensor.dtype).removeprefix("torch.") for name, tensor in viewed.items()}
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

    def _view_untrained(self, untrained: Mapping[str, Tensor]) -> None:
        self._frozen = {name: (each, each.data) for name, each in untrained.items() if isinstance(each, nn.Parameter)}
        self.frozen = {name: _shared_array(values) for name, (_, values) in self._frozen.items()}
        self._buffers = {name: each for name, each in untrained.items() if name not in self._frozen}
        self._arrays = {name: _shared_array(each) for name, each in self._buffers.items()}
        self._places = BufferPlaces(self.module, self._buffers.values())

    def overlap_gather(self, obstacle: str) -> None:
        """Let training passes wait for each weight at its first use, unless `find_obstacle` has found an `obstacle`."""
        from hpcdist.train.pytorch.torch_overlap import WeightGate

        self._gate = WeightGate(self._whole.trained, obstacle, self._criterion.warnings)
        self.reads_all_first = bool(obstacle)

    def hold(self, layers: Iterable[Layer]) -> None:
        """Move the layers of this rank's pipeline stages to its GPU, if it has one."""
        if self.device.type == "cpu":
            return
        for layer in layers:
            cast(TorchLayer, layer).module.to(self.device)
        state = self.module.state_dict(keep_vars=True)
        self._view_untrained({name: state[name] for name in (*self._frozen, *self._buffers)})

    def fused(self, layers: Sequence[Layer]) -> Sequence[Layer]:
        """Return one layer that runs the modules of all `layers`."""
        stage = TorchLayer(nn.Sequential(*(cast(TorchLayer, layer).module for layer in layers)), self._names, self)
        stage.accumulates = True
        return [stage]

    def keep_views(self, *flats: np.ndarray) -> None:
        """See `Model.keep_views`. Their tensors are kept too. The first vector has the parameters."""
        super().keep_views(*flats)
        self._kept_tensors = {id(view): to_tensor(view) for _, arrays in self._bound for view in arrays.values()}
        if self._gate:
            weights = self.views_of(flats[0]) if flats else {}
            self._gate.watch_storages(self.tensor_of(weights[name]) for name in self._whole.trained if weights)

    def close(self) -> None:
        """Remove the hooks from the module."""
        self._hooks.remove()

    def tensor_of(self, array: Any) -> Tensor:
        """Return the tensor for a part of a flat vector. One on a GPU is kept, because DLPack takes microseconds."""
        if id(array) in self._kept_tensors:
            return self._kept_tensors[id(array)]
        if isinstance(array, np.ndarray):
            return to_tensor(array)
        key = address_of(array), array.shape, array.dtype
        if key not in self._tensors:
            self._tensors[key] = to_tensor(array)
        return self._tensors[key]

    def batch_on(self, device: Device, x: np.ndarray, y: np.ndarray) -> Samples:
        """See `Model.batch_on`. The targets are also in the new x, and `y` stays on the host."""
        return (cast(Any, self.feeder.upload(x, y)), y) if self.uploads_batches and len(x) else (x, y)

    @property
    def buffers(self) -> Arrays:
        """The module's buffers, as arrays that share their memory. Raise ValueError if one has changed its shape."""
        for name, owner, key in self._unset:
            if owner[key] is not None:
                raise ValueError(f"the buffer {name} was None at the start; register it with its final shape")
        if self._places.are_unchanged():
            return self._arrays
        for name, known in self._buffers.items():
            now = self.module.get_buffer(name)
            if now is not known or now.data_ptr() != address_of(self._arrays[name]):  # the module assigned a tensor
                if now.shape != self._arrays[name].shape:
                    raise ValueError(f"the buffer {name} has changed its shape; keep it in get_extra_state() instead")
                known.data = torch.from_dlpack(self._arrays[name]).view(known.dtype).copy_(now.detach())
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
                each.set_extra_state(self._placed(state[key], each))

    def _placed(self, state: Any, owner: nn.Module) -> Any:
        """Move each tensor of a submodule's extra state to where it has its present one, or else to the GPU."""
        if self.device.type == "cpu":
            return state
        present = tree_leaves_with_path(owner.get_extra_state())
        devices = {keystr(path): each.device for path, each in present if isinstance(each, Tensor)}

        def place(path: Any, value: Any) -> Any:
            return value.to(devices.get(keystr(path), self.device)) if isinstance(value, Tensor) else value

        return tree_map_with_path(place, state)

    def initialize(self, seed: int, elsewhere: Container[str] = ()) -> np.ndarray:
        """Return the module's initial parameters as one vector, and free the module's own copy of them."""
        initial = self._whole.trained if self._has_initial_values else uncompiled(self._make()).state_dict()
        dtype = next(iter(self._whole.trained.values())).dtype.to_real()
        parameters = np.zeros(self.size, np.float64 if dtype is torch.float64 else np.float32)
        for name, place in views(parameters, self.shapes).items():
            if name not in elsewhere:
                to_tensor(place).copy_(as_real(initial[name].detach()))
            parameter = self._whole.trained[name]
            parameter.data = torch.zeros((), dtype=parameter.dtype, device=self.device).expand(parameter.shape)
        self._has_initial_values = False
        torch.cuda.empty_cache()
        return parameters

    def use_threads(self, count: int) -> None:
        """Set the number of PyTorch's threads."""
        torch.set_num_threads(count)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Put the module in evaluation mode for a `with` block, without autograd unless it takes derivatives."""
        self.module.eval()
        try:
            with torch.set_grad_enabled(self._differentiates):
                yield
        finally:
            self.module.zero_grad()  # it may take its derivatives with `backward`
            self.module.train()
            for module, mode in self._modes:
                module.training = mode

    def _run(
        self,
        weights: Arrays,
        call: TensorBatch,
        dtype: torch.dtype = torch.float32,
        gated: AbstractContextManager[None] = UNGATED,
    ) -> tuple[Result, Any]:
        with self._whole.bound(weights, dtype), gated:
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
            result, output = self._run(self.views_of(parameters), self.feeder(x, y))
        return _tally(result), self.metric_arguments(output, x, y) if keep else None

    def metric_arguments(self, output: Any, x: np.ndarray, y: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the module's logits or first output, and the targets. Nested targets come with the whole output."""
        is_array = isinstance(output, np.ndarray) or accelerator_of(output)  # from a pipeline
        predictions = to_tensor(output).float() if is_array else predictions_in(output)
        target = self.feeder(x, y).target
        if isinstance(target, Mapping | tuple | list):
            whole = dict(output) if isinstance(output, Mapping) else output
            arrays: tuple[Any, Any] = tree_map_only(Tensor, to_array, (predictions if is_array else whole, target))
            return arrays
        if predictions is None or not isinstance(target, Tensor | None):
            raise SettingError("--metric FILE.py:FUNCTION needs a module's output and targets that are tensors")
        return to_array(predictions), y if target is None else to_array(target)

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
        if result.mean.requires_grad and result.weight:  # it does not during evaluation
            self.parameter_check.inspect(graph_of(result.mean))
            (result.mean * result.weight).backward()
        return *_tally(result), to_array(torch.zeros_like(given) if given.grad is None else given.grad)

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
        places, pending = self.views_of(gradient), dict(self._whole.trained)

        @RECORDER.spanning(HANDING_OVER)
        def hand_over(name: str) -> None:
            parameter = pending.pop(name)
            if self._gate and parameter.grad is not None:
                self._gate.check_gradient(name)
            if parameter.grad is not None and is_empty is not False:  # it may be 0 / 0
                parameter.grad = parameter.grad.to_dense().masked_fill_(is_empty, 0)
            self.write_gradient(name, places[name], parameter.grad, accumulate)
            parameter.grad = None
            if stream and torch.cuda.current_stream() != stream:  # the module has computed on a stream of its own
                stream.wait_stream(torch.cuda.current_stream())
            ready(name)

        stream = torch.cuda.current_stream() if self.device.type == "cuda" else None
        result = self._training_pass(parameters, self.feeder(x, y), gradient, need) if len(x) else None
        is_empty = _is_zero(result.weight, self.device) if result else False
        if result and (result.mean.requires_grad or result.weight):
            graph = graph_of(result.mean)
            self.parameter_check.inspect(graph)
            early = ignore_name if has_checkpoint(graph) else hand_over  # nested passes may add twice
            # The hooks call CuPy and MPI, so they must run in this thread.
            with self._hooks.reporting_to(early), torch.autograd.set_multithreading_enabled(False):
                (result.mean * (scale * result.weight)).backward()
        for name in reversed([*pending]):
            hand_over(name)
        return _tally(result) if result else Tally()

    def _training_pass(
        self, parameters: np.ndarray, call: TensorBatch, gradient: np.ndarray, need: NameCallback
    ) -> Result:
        """Run a forward pass, and call `need` for each weight as late as is safe."""
        dtype = self.tensor_of(gradient[:1]).dtype
        if self._gate and self._gate.begin_pass() and need is not ignore_name:
            return self._run(self.views_of(parameters), call, dtype, self._gate.awaiting(need))[0]
        return self._run(self._awaited_views(parameters, need), call, dtype)[0]

    def write_gradient(self, name: str, place: np.ndarray, values: Tensor | None, accumulate: bool = False) -> None:
        """Write the gradient of a parameter to `place`, or zeros if it got none. With `accumulate`, add it."""
        if values is not None:
            target = self.tensor_of(place)
            values = values.detach().to_dense()
            if values.is_complex():
                values = as_real(values)
            (target.add_ if accumulate else target.copy_)(values)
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
        with torch.set_grad_enabled(self._differentiates):
            for x, y in batches if momenta else ():
                self._run(self.views_of(parameters), self.feeder(x, y))
        for each, momentum in momenta.items():
            each.momentum = momentum


def _is_zero(weight: Number, device: torch.device) -> Any:
    """Return False if a loss's weight is known not to be zero, and otherwise a tensor that tells."""
    if isinstance(weight, Tensor):
        return weight == 0
    return False if weight else torch.ones((), dtype=torch.bool, device=device)


def _tally(result: Result) -> Tally:
    """Return the tally of a result. On a GPU, its fields may be CuPy arrays that are yet to be computed."""
    mean, weight = result.mean.detach(), result.weight
    if mean.is_cpu:
        loss = mean.item() * weight if weight else 0.0  # a mean of no targets is NaN
    elif isinstance(weight, Tensor):
        loss = torch.where(weight == 0, 0.0, mean.double() * weight)
    else:
        loss = mean.double() * weight if weight else 0.0
    fields = loss, result.correct, weight, result.labelled
    return Tally(*(as_array(each) if isinstance(each, Tensor) else each for each in fields))
