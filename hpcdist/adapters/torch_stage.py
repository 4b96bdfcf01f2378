"""An adapter that makes a PyTorch module a pipeline stage."""

from __future__ import annotations

import torch
from numpy.typing import NDArray


class TorchStage:
    """A PyTorch module as a stage for `hpcdist.parallel.pipeline.run.Pipeline`.

    Gradients accumulate in each parameter's `.grad`, which the caller's optimizer uses and clears. Input and weight
    gradients are computed in one autograd call, so zero-bubble schedules gain nothing from deferring the weight
    gradients. See docs/pytorch.md for the known limitations.

    Args:
        module: A module on the CPU that takes one tensor and returns one tensor.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        self.module = module
        self._trained = [each for each in module.parameters() if each.requires_grad]
        self._passed: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}
        self._gradients: dict[int, tuple[torch.Tensor | None, ...]] = {}

    def forward(self, number: int, x: NDArray) -> NDArray:
        """Run the module on micro-batch `number`, keep the autograd graph and return the output."""
        given = torch.from_numpy(x)
        if given.is_floating_point():
            given.requires_grad_()
        y = self.module(given)
        self._passed[number] = given, y
        found: NDArray = y.detach().numpy()
        return found

    def by_input(self, number: int, delta: NDArray) -> NDArray:
        """Backpropagate the output gradient `delta` of micro-batch `number` and return the input gradient.

        The weight gradients are computed too. They are stored until `by_weights` adds them to each `.grad`.
        """
        given, y = self._passed.pop(number)
        wanted = [*self._trained, *([given] if given.requires_grad else [])]
        slope = torch.from_numpy(delta).to(y.dtype)
        found = torch.autograd.grad(y, wanted, slope, allow_unused=True)
        self._gradients[number] = found[: len(self._trained)]
        by_given = found[-1] if given.requires_grad else None
        back: NDArray = (torch.zeros_like(given) if by_given is None else by_given).numpy(force=True)
        return back

    def by_weights(self, number: int) -> None:
        """Add the weight gradients from the backward pass of micro-batch `number` to each parameter's `.grad`."""
        for parameter, gradient in zip(self._trained, self._gradients.pop(number), strict=True):
            if gradient is not None:
                parameter.grad = gradient if parameter.grad is None else parameter.grad + gradient

    def forget(self, number: int) -> None:
        """Drop the autograd graph of micro-batch `number`, which will have no backward pass."""
        del self._passed[number]
