"""An adapter that makes a PyTorch module a pipeline stage."""

from __future__ import annotations

import gc
import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_leaves
from xxhash import xxh3_64_hexdigest

from hpcdist.adapters.arrays import to_array, to_numpy, to_tensor
from hpcdist.adapters.torch_watching import graph_of, has_checkpoint
from hpcdist.errors import ArgumentError

Tensors: TypeAlias = Tensor | tuple[Tensor, ...]

OUTPUT_FIELDS = ("logits", "last_hidden_state")  # of Hugging Face's output objects, in order of preference
NO_GRADIENT = np.empty(0, np.float32)  # is sent back for an input such as a mask


def is_tensor_tuple(value: object) -> bool:
    """Return whether `value` is a plain tuple of tensors, which a stage can pass to the next."""
    return type(value) is tuple and bool(value) and all(isinstance(item, Tensor) for item in value)


def _items(values: Any) -> tuple[Any, ...]:
    return values if isinstance(values, tuple) else (values,)


def _like(values: Any, items: Iterable[Any]) -> Any:
    return tuple(items) if isinstance(values, tuple) else next(iter(items))


class StagePass:
    """The forward pass of one micro-batch through a stage, as one autograd graph.

    Args:
        module: Takes and returns a tensor or a tuple of tensors.
        x: Its input, as an array or a tuple of arrays.
    """

    def __init__(self, module: Callable[[Any], Any], x: Any) -> None:
        self._x = x
        self._inputs = [*map(to_tensor, _items(x))]
        for tensor in self._inputs:
            tensor.requires_grad_(tensor.is_floating_point() or tensor.is_complex())
        self._y = module(_like(x, map(Tensor.clone, self._inputs)))  # the module may start with an in-place operation
        self.outputs: tuple[Tensor, ...] = _items(self._y)

    def output(self, convert: Callable[[Tensor], NDArray] = to_array) -> Any:
        """Return a copy of the module's result, as an array or a tuple of arrays."""
        return _like(self._y, map(convert, self.outputs))

    def backward(self, delta: Any, weights: Sequence[Tensor], by_input: bool = True) -> tuple[Any, Sequence[Any]]:
        """Return the gradient of the input as arrays, and that of each weight or None, given the output's `delta`."""
        pairs = zip(self.outputs, _items(delta), strict=True)
        used = [(y, slope) for y, slope in pairs if y.requires_grad and slope.shape != NO_GRADIENT.shape]
        inputs = [tensor for tensor in self._inputs if by_input and tensor.requires_grad]
        leaves = [*weights, *inputs] if used else []
        slopes = tuple(to_tensor(slope).to(y.dtype) for y, slope in used)
        gradients = dict(zip(leaves, gradients_of(tuple(y for y, _ in used), slopes, leaves), strict=True))
        arrays = (NO_GRADIENT if slope is None else to_array(slope) for slope in map(gradients.get, self._inputs))
        return _like(self._x, arrays), [*map(gradients.get, weights)]


class TorchStage:
    """A PyTorch module as a stage for `hpcdist.parallel.pipeline.run.Pipeline`.

    Gradients accumulate in each parameter's `.grad`, which the caller's optimizer uses and clears. Input and weight
    gradients are computed in one autograd call, so zero-bubble schedules gain nothing from deferring the weight
    gradients.

    Declare weights that stages share with `tied=`, because hpcdist detects an undeclared tie only if each process still
    has both modules.

    Args:
        module: A module on the CPU that takes one tensor or a tuple of tensors. It gets the items of a tuple as
            separate arguments if its `forward` takes as many.
        tied: The parameters that other stages use too, under names that those stages also use. The pipeline sums their
            gradients. If None, the pipeline refuses stages that seem to share a parameter.
        output: Picks the tensor, or the tuple of tensors, for the next stage from the module's result. The default
            takes a tuple of several tensors whole, `logits` or `last_hidden_state` from a Hugging Face output object,
            and otherwise the only tensor in the result.
    """

    def __init__(
        self,
        module: torch.nn.Module,
        *,
        tied: Mapping[str, torch.nn.Parameter] | None = None,
        output: Callable[[Any], Any] | None = None,
    ) -> None:
        from hpcdist.parallel.pipeline.stage import TiedWeight, sample_of

        _refuse_idle_hooks(module)
        self.module, self._output, self._has_declared_ties = module, output or _passed_on, tied is not None
        self.tied = {
            name: TiedWeight(
                tuple(each.shape),
                each.data_ptr(),
                partial(_take_gradient, each),
                partial(_add_array, each),
                partial(sample_of, each),
            )
            for name, each in (tied or {}).items()
        }
        self._passed: dict[int, tuple[Any, StagePass]] = {}
        self._gradients: dict[int, list[tuple[Tensor, Tensor | None]]] = {}

    def undeclared_ties(self) -> dict[str, str]:
        """Return the names of trained parameters that modules outside this stage also own, by a hash of their values.

        PyTorch keeps no list of a parameter's owners, so this searches all modules of the process.
        """
        if self._has_declared_ties:
            return {}
        inside = set(map(id, self.module.modules()))
        outside = [
            each for each in gc.get_objects() if issubclass(type(each), torch.nn.Module) and id(each) not in inside
        ]
        shared = {id(parameter) for each in outside for parameter in vars(each).get("_parameters", {}).values()}
        found = ((name, each) for name, each in self.module.named_parameters() if id(each) in shared)
        return {xxh3_64_hexdigest(to_numpy(each).tobytes()): name for name, each in found if each.requires_grad}

    def forward(self, number: int, x: Any) -> Any:
        """Run the module on micro-batch `number`, keep the autograd graph and return the output."""
        passed = StagePass(self._call, x)
        self._passed[number] = x, passed
        return passed.output(to_numpy)

    def _call(self, x: Any) -> Any:
        is_unpacked = isinstance(x, tuple) and _takes(self.module.forward, x)
        return self._output(self.module(*x) if is_unpacked else self.module(x))

    def by_input(self, number: int, delta: Any) -> Any:
        """Backpropagate the output gradient `delta` of micro-batch `number` and return the input gradient.

        The weight gradients are computed too. They are stored until `by_weights` adds them to each `.grad`.
        """
        x, passed = self._passed.pop(number)
        weights = [parameter for parameter in self.module.parameters() if parameter.requires_grad]
        by_input, by_weights = passed.backward(delta, weights)
        self._gradients[number] = [*zip(weights, by_weights, strict=True)]
        return np.zeros_like(x) if by_input is NO_GRADIENT else by_input  # the stage before may be of another kind

    def by_weights(self, number: int) -> None:
        """Add the weight gradients from the backward pass of micro-batch `number` to each parameter's `.grad`."""
        for parameter, gradient in self._gradients.pop(number):
            if gradient is not None:
                _add_gradient(parameter, gradient)

    def finish_gradients(self) -> None:
        """Let each `Distributed` of the module start its all-reduce, as it does after `backward()`."""
        holders = (vars(each).get("_hpcdist_references", ()) for each in self.module.modules())
        for distributed in dict.fromkeys(chain.from_iterable(holders)):
            distributed._averager.take_added_gradients()

    def forget(self, number: int) -> None:
        """Drop the autograd graph of micro-batch `number`, which will have no backward pass."""
        del self._passed[number]

    def sample_weights(self) -> list[float]:
        """Return a few values of each trained parameter."""
        from hpcdist.parallel.pipeline.stage import sample_of

        return [value for each in self.module.parameters() if each.requires_grad for value in sample_of(each.detach())]


def _refuse_idle_hooks(module: torch.nn.Module) -> None:
    """Refuse what relies on autograd to write `.grad`, because a stage adds the gradients itself."""
    wrappers = (each for each in module.modules() if isinstance(each, DistributedDataParallel))
    if any(each.process_group.size() > 1 for each in wrappers):
        raise ArgumentError(
            "DDP would never average a stage's gradients; pass the plain module, and create "
            "hpcdist.adapters.torch.Distributed(replicas, module, optimizer) over the ranks that have this stage"
        )
    for name, parameter in module.named_parameters():
        if getattr(parameter, "_post_accumulate_grad_hooks", None):
            raise ArgumentError(
                f"a stage would never call the post-accumulate hook of {name}; do its work after the pipeline's step"
            )


def _takes(forward: Callable[..., Any], arguments: tuple[Tensor, ...]) -> bool:
    try:
        inspect.signature(forward).bind(*arguments)
    except (TypeError, ValueError):
        return False
    return True


def _passed_on(result: Any) -> Any:
    return result if is_tensor_tuple(result) and len(result) > 1 else main_output(result)


def main_output(result: Any) -> Tensor:
    """Return the tensor that matters in a module's result. Raise TypeError if that is ambiguous."""
    for field in OUTPUT_FIELDS:
        if isinstance(value := result.get(field) if isinstance(result, Mapping) else None, Tensor):
            return value
    tensors = [each for each in tree_leaves(result) if isinstance(each, Tensor)]
    if len(tensors) != 1:
        raise TypeError(
            f"the module must return one tensor, but returned a {type(result).__name__} with {len(tensors)}; select "
            "one, for example with TorchStage(module, output=lambda result: result[0])"
        )
    return tensors[0]


def gradients_of(y: Tensors, slope: Tensors, wanted: Sequence[Tensor]) -> Sequence[Tensor | None]:
    """Return the gradients of the leaves `wanted`, and leave their `.grad` as it is."""
    if not wanted:
        return ()
    if not has_reentrant_checkpoint(y):
        return list(torch.autograd.grad(y, wanted, slope, allow_unused=True))
    earlier = [each.grad for each in wanted]  # such a graph supports only `backward`, which writes to `.grad`
    try:
        for each in wanted:
            each.grad = None
        torch.autograd.backward(y, slope)
        return [each.grad for each in wanted]
    finally:
        for each, gradient in zip(wanted, earlier, strict=True):
            each.grad = gradient


def has_reentrant_checkpoint(y: Tensors) -> bool:
    """Return whether the autograd graph of `y` has a checkpoint that runs a nested backward pass."""
    return has_checkpoint(graph_of(*_items(y)))


def _add_gradient(parameter: Tensor, gradient: Tensor) -> None:
    if parameter.grad is None:  # autograd may return a view, or one tensor for several parameters
        parameter.grad = gradient.clone() if gradient.is_sparse else torch.empty_like(parameter).copy_(gradient)
    elif parameter.grad.is_sparse:
        parameter.grad = gradient + parameter.grad
    else:
        parameter.grad += gradient


def _take_gradient(parameter: Tensor) -> NDArray:
    gradient, parameter.grad = parameter.grad, None
    return to_numpy(torch.zeros_like(parameter) if gradient is None else gradient.to_dense())


def _add_array(parameter: Tensor, gradient: NDArray) -> None:
    if parameter.requires_grad:
        _add_gradient(parameter, to_tensor(gradient))
