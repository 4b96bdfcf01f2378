"""Adaptive optimizers: Adam, AdamW, LAMB and RMSProp."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcdist.optim.optimizer import Array, Optimizer

BETAS = 0.9, 0.999


class Adam(Optimizer):
    """The Adam optimizer. Weight decay is added to the gradient (L2 regularization).

    D. Kingma and J. Ba, "Adam", ICLR 2015, algorithm 1.

    Args:
        *rest: Positional arguments of `Optimizer`.
        betas: Decay rates of the running averages of the gradient and of its square.
        epsilon: Term added to the denominator for numerical stability.
        **more: Keyword arguments of `Optimizer`.
    """

    memory = ("mean", "square")

    def __init__(self, *rest: Any, betas: tuple[float, float] = BETAS, epsilon: float = 1e-8, **more: Any) -> None:
        super().__init__(*rest, **more)
        self.betas, self.epsilon = betas, epsilon

    def _change(self, w: Array, g: Array, *kept: Array, rate: float, decay: float, momentum: float | None) -> None:
        w -= self._direction(g + w * decay if decay else g, kept, momentum) * rate

    def _direction(self, g: Array, kept: Sequence[Array], momentum: float | None) -> Array:
        """Update the moment estimates with gradient `g` and return the bias-corrected update direction."""
        m, v = kept
        one, two = self.betas[0] if momentum is None else momentum, self.betas[1]
        step = self._layer_steps
        m += (g - m) * (1 - one)
        v += (g * g - v) * (1 - two)
        return m / (1 - one**step) / (np.sqrt(v / (1 - two**step)) + self.epsilon)


class AdamW(Adam):
    """Adam with decoupled weight decay. It takes the same arguments as `Adam`.

    I. Loshchilov and F. Hutter, "Decoupled Weight Decay Regularization", ICLR 2019.
    """

    def _change(self, w: Array, g: Array, *kept: Array, rate: float, decay: float, momentum: float | None) -> None:
        if decay:
            w *= 1 - rate * decay
        w -= self._direction(g, kept, momentum) * rate


class LAMB(Adam):
    """The LAMB optimizer: Adam with each layer's update scaled by the trust ratio |weights| / |update|.

    Y. You et al., "Large Batch Optimization for Deep Learning", ICLR 2020, algorithm 2. The ratio is 1 if either norm
    is zero, and for biases and other 1-D parameters. The arguments are those of `Adam`.

    Attributes:
        ratios: The trust ratio of each layer in the last step, for logging.
    """

    def __init__(self, *rest: Any, epsilon: float = 1e-6, **more: Any) -> None:
        super().__init__(*rest, epsilon=epsilon, **more)
        self.ratios = np.ones(0, np.float32)
        self._steps = np.empty_like(self.kept["mean"])

    def step(self, gradient: Array, rate: float, momentum: float | None = None) -> None:
        """Apply one LAMB update with learning rate `rate`. If given, `momentum` replaces beta1 for this step."""
        self.steps += 1
        for layer in self._updated_layers():
            decay = 0.0 if layer.plain else self.weight_decay
            for block, own in self._blocks(layer):
                kept = [each[own] for each in self.kept.values()]
                self._steps[own] = self._direction(gradient[block], kept, momentum)
                if decay:
                    self._steps[own] += self.parameters[block] * decay
        w, r = self.norms(self.parameters), self.norms(self._steps, kept=True)
        with np.errstate(all="ignore"):
            self.ratios = np.where((w > 0) & (r > 0), w / r, 1.0)
        for layer in self.layers:
            scaled = rate if layer.plain else rate * float(self.ratios[layer.number])
            for block, own in self._blocks(layer):
                self.parameters[block] -= self._steps[own] * scaled


class RMSProp(Optimizer):
    """The RMSProp optimizer, which divides the gradient by the root of a running average of its square.

    T. Tieleman and G. Hinton, lecture 6.5 of "Neural Networks for Machine Learning", 2012.

    Args:
        *rest: Positional arguments of `Optimizer`.
        smoothing: Decay rate of the running average of the squared gradient.
        epsilon: Term added to the denominator for numerical stability.
        momentum: Momentum factor.
        **more: Keyword arguments of `Optimizer`.
    """

    memory = ("square", "velocity")

    def __init__(
        self, *rest: Any, smoothing: float = 0.99, epsilon: float = 1e-8, momentum: float = 0.0, **more: Any
    ) -> None:
        super().__init__(*rest, **more)
        self.smoothing, self.epsilon, self.momentum = smoothing, epsilon, momentum

    def _change(self, w: Array, g: Array, *kept: Array, rate: float, decay: float, momentum: float | None) -> None:
        s, v = kept
        slope = g + w * decay if decay else g
        s += (slope * slope - s) * (1 - self.smoothing)
        v *= self.momentum if momentum is None else momentum
        v += slope / (np.sqrt(s) + self.epsilon)
        w -= v * rate
