"""Adaptive optimizers: Adam, AdamW, LAMB and RMSProp."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcdist.kernels.update import UNSCALED, Coefficients, Rule, Scales
from hpcdist.optim.layers import Layer
from hpcdist.optim.optimizer import Array, Block, Optimizer

BETAS = 0.9, 0.999


class Adam(Optimizer):
    """The Adam optimizer. Weight decay is added to the gradient (L2 regularization).

    D. Kingma and J. Ba, "Adam", ICLR 2015, algorithm 1.

    Args:
        *args: Positional arguments of `Optimizer`.
        betas: Decay rates of the running averages of the gradient and of its square.
        epsilon: Term added to the denominator for numerical stability.
        **kwargs: Keyword arguments of `Optimizer`.
    """

    buffer_names = ("mean", "square")

    def __init__(self, *args: Any, betas: tuple[float, float] = BETAS, epsilon: float = 1e-8, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.betas, self.epsilon = betas, epsilon

    def _coefficients(self, layer: Layer, rate: float, momentum: float | None) -> Coefficients:
        beta1 = self.betas[0] if momentum is None else momentum
        beta2 = self.betas[1]
        steps = int(self.steps[0]) - self.missed[layer.name]
        return Coefficients(
            Rule.ADAM,
            rate,
            self._decay_of(layer),
            mean_share=1 - beta1,
            square_share=1 - beta2,
            mean_correction=1 - beta1**steps,
            square_correction=1 - beta2**steps,
            epsilon=self.epsilon,
        )

    def _update_block(self, weights: Array, gradient: Array, *buffers: Array, step: Coefficients) -> None:
        if step.shrink != 1:
            weights *= step.shrink
        _update_moments(gradient + weights * step.decay if step.decay else gradient, buffers, step)
        weights -= _direction(buffers, step) * step.rate


def _update_moments(g: Array, moments: Sequence[Array], step: Coefficients) -> None:
    m, v = moments
    m += (g - m) * step.mean_share
    v += (g * g - v) * step.square_share


def _direction(moments: Sequence[Array], step: Coefficients) -> Array:
    """Return Adam's bias-corrected update direction."""
    m, v = moments
    return m / step.mean_correction / (np.sqrt(v / step.square_correction) + step.epsilon)


class AdamW(Adam):
    """Adam with decoupled weight decay. It takes the same arguments as `Adam`.

    I. Loshchilov and F. Hutter, "Decoupled Weight Decay Regularization", ICLR 2019.
    """

    def _coefficients(self, layer: Layer, rate: float, momentum: float | None) -> Coefficients:
        step = super()._coefficients(layer, rate, momentum)
        return step._replace(decay=0.0, shrink=1 - rate * step.decay)


class LAMB(Adam):
    """The LAMB optimizer: Adam with each layer's update scaled by the trust ratio |weights| / |update|.

    Y. You et al., "Large Batch Optimization for Deep Learning", ICLR 2020, algorithm 2. The ratio is 1 if either norm
    is zero, and for biases and other 1-D parameters. The arguments are those of `Adam`.

    Attributes:
        ratios: The trust ratio of each layer in the last step, for logging.
    """

    def __init__(self, *args: Any, epsilon: float = 1e-6, **kwargs: Any) -> None:
        super().__init__(*args, epsilon=epsilon, **kwargs)
        self.ratios = np.ones(0, np.float32)

    def step(self, gradient: Array, rate: float, momentum: float | None = None, scales: Scales = UNSCALED) -> None:
        """See `Optimizer.step`. The update is computed twice, for its norm and for its use, and is never stored."""
        self.steps += 1
        steps = {layer.name: self._coefficients(layer, rate, momentum) for layer in self.layers}

        def moments_of(block: Block) -> list[Array]:
            return [values[block.state] for values in self.buffers.values()]

        def update_of(block: Block) -> Array:
            step = steps[block.layer.name]
            direction = _direction(moments_of(block), step)
            return direction + self.parameters[block.parameters] * step.decay if step.decay else direction

        def advance(block: Block) -> Array:
            scaled = self._scaled(gradient[block.parameters], scales)
            _update_moments(scaled, moments_of(block), steps[block.layer.name])
            return update_of(block)

        def apply(block: Block) -> None:
            ratio = 1.0 if block.layer.plain else float(self.ratios[block.layer.number])
            self.parameters[block.parameters] -= update_of(block) * (rate * ratio)

        w, r = self.norms(self.parameters), self._norms_of(advance)
        with np.errstate(all="ignore"):
            self.ratios = np.where((w > 0) & (r > 0), w / r, 1.0)
        self._map(apply, self._blocks(compiled=False))


class RMSProp(Optimizer):
    """The RMSProp optimizer, which divides the gradient by the root of a running average of its square.

    T. Tieleman and G. Hinton, lecture 6.5 of "Neural Networks for Machine Learning", 2012.

    Args:
        *args: Positional arguments of `Optimizer`.
        smoothing: Decay rate of the running average of the squared gradient.
        epsilon: Term added to the denominator for numerical stability.
        momentum: Momentum factor.
        **kwargs: Keyword arguments of `Optimizer`.
    """

    buffer_names = ("square", "velocity")
    is_fusable = False

    def __init__(
        self, *args: Any, smoothing: float = 0.99, epsilon: float = 1e-8, momentum: float = 0.0, **kwargs: Any
    ) -> None:
        super().__init__(*args, **kwargs)
        self.smoothing, self.epsilon, self.momentum = smoothing, epsilon, momentum

    def _coefficients(self, layer: Layer, rate: float, momentum: float | None) -> Coefficients:
        return Coefficients(Rule.MOMENTUM, rate, self._decay_of(layer), self.momentum if momentum is None else momentum)

    def _update_block(self, weights: Array, gradient: Array, *buffers: Array, step: Coefficients) -> None:
        square, velocity = buffers
        if step.decay:
            gradient = gradient + weights * step.decay
        square += (gradient * gradient - square) * (1 - self.smoothing)
        velocity *= step.momentum
        velocity += gradient / (np.sqrt(square) + self.epsilon)
        weights -= velocity * step.rate
