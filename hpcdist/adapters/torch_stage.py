"""An adapter that makes a PyTorch module a pipeline stage."""

from __future__ import annotations

import gc
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils._pytree import tree_leaves
from xxhash import xxh3_64_hexdigest

from hpcdist.adapters.arrays import to_numpy, to_tensor
from hpcdist.adapters.torch_watching import graph_of, has_checkpoint

OUTPUT_FIELDS = ("logits", "last_hidden_state")  # of Hugging Face's output objects, in order of preference


class TorchStage:
    """A PyTorch module as a stage for `hpcdist.parallel.pipeline.run.Pipeline`.

    Gradients accumulate in each parameter's `.grad`, which the caller's optimizer uses and clears. Input and weight
    gradients are computed in one autograd call, so zero-bubble schedules gain nothing from deferring the weight
    gradients.

    Args:
        module: A module on the CPU that takes one tensor.
        tied: The parameters that other stages use too, under names that those stages also use. The pipeline sums their
            gradients. If None, the pipeline refuses stages that seem to share a parameter.
        output: Picks the tensor for the next stage from the module's result. The default takes `logits` or
            `last_hidden_state` from a Hugging Face output object, and otherwise the only tensor in the result.
    """

    def __init__(
        self,
        module: torch.nn.Module,
        *,
        tied: Mapping[str, torch.nn.Parameter] | None = None,
        output: Callable[[Any], Tensor] | None = None,
    ) -> None:
        from hpcdist.parallel.pipeline.stage import TiedWeight

        self.module, self._output, self._has_declared_ties = module, output or main_output, tied is not None
        self.tied = {
            name: TiedWeight(
                tuple(each.shape), each.data_ptr(), partial(_take_gradient, each), partial(_add_array, each)
            )
            for name, each in (tied or {}).items()
        }
        self._passed: dict[int, tuple[Tensor, Tensor]] = {}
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

    def forward(self, number: int, x: NDArray) -> NDArray:
        """Run the module on micro-batch `number`, keep the autograd graph and return the output."""
        given = to_tensor(x)
        given.requires_grad_(given.is_floating_point() or given.is_complex())
        y = self._output(self.module(given.clone()))  # the module may start with an in-place operation
        self._passed[number] = given, y
        return to_numpy(y)

    def by_input(self, number: int, delta: NDArray) -> NDArray:
        """Backpropagate the output gradient `delta` of micro-batch `number` and return the input gradient.

        The weight gradients are computed too. They are stored until `by_weights` adds them to each `.grad`.
        """
        given, y = self._passed.pop(number)
        wanted = [each for each in (given, *self.module.parameters()) if each.requires_grad and y.requires_grad]
        found = list(zip(wanted, gradients_of(y, to_tensor(delta).to(y.dtype), wanted), strict=True))
        by_given = found.pop(0)[1] if found and wanted[0] is given else None
        self._gradients[number] = found
        return to_numpy(torch.zeros_like(given) if by_given is None else by_given)

    def by_weights(self, number: int) -> None:
        """Add the weight gradients from the backward pass of micro-batch `number` to each parameter's `.grad`."""
        for parameter, gradient in self._gradients.pop(number):
            if gradient is not None:
                _add_gradient(parameter, gradient)

    def forget(self, number: int) -> None:
        """Drop the autograd graph of micro-batch `number`, which will have no backward pass."""
        del self._passed[number]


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


def gradients_of(y: Tensor, slope: Tensor, wanted: Sequence[Tensor]) -> Sequence[Tensor | None]:
    """Return the gradients of the leaves `wanted`, and leave their `.grad` as it is."""
    if not wanted:
        return ()
    if not has_reentrant_checkpoint(y):
        return list(torch.autograd.grad(y, wanted, slope, allow_unused=True))
    earlier = [each.grad for each in wanted]  # such a graph supports only `backward`, which writes to `.grad`
    try:
        for each in wanted:
            each.grad = None
        y.backward(slope)
        return [each.grad for each in wanted]
    finally:
        for each, gradient in zip(wanted, earlier, strict=True):
            each.grad = gradient


def has_reentrant_checkpoint(y: Tensor) -> bool:
    """Return whether the autograd graph of `y` has a checkpoint that runs a nested backward pass."""
    return has_checkpoint(graph_of(y))


def _add_gradient(parameter: Tensor, gradient: Tensor) -> None:
    if parameter.grad is None:  # autograd may return a view, or one tensor for several parameters
        parameter.grad = gradient.clone() if gradient.is_sparse else torch.empty_like(parameter).copy_(gradient)
    else:
        parameter.grad = gradient + parameter.grad if parameter.grad.is_sparse else parameter.grad + gradient


def _take_gradient(parameter: Tensor) -> NDArray:
    gradient, parameter.grad = parameter.grad, None
    return to_numpy(torch.zeros_like(parameter) if gradient is None else gradient.to_dense())


def _add_array(parameter: Tensor, gradient: NDArray) -> None:
    if parameter.requires_grad:
        _add_gradient(parameter, to_tensor(gradient))
