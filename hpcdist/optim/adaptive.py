"""Adaptive optimizers: Adam, AdamW, LAMB and RMSProp."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcdist.kernels.update import UNSCALED, Coefficients, Rule, Scales
from hpcdist.optim.optimizer import Array, Optimizer, UpdateBlock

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
        self.betas = betas
        self.epsilon = epsilon

    def _coefficients(self, rate: float, decay: float, momentum: float | None, count: int) -> Coefficients:
        beta1 = self.betas[0] if momentum is None else momentum
        beta2 = self.betas[1]
        return Coefficients(
            Rule.ADAM,
            rate,
            decay,
            mean_share=1 - beta1,
            square_share=1 - beta2,
            mean_correction=1 - beta1**count,
            square_correction=1 - beta2**count,
            epsilon=self.epsilon,
        )

    def _update_block(self, weights: Array, gradient: Array, *buffers: Array, step: Coefficients) -> None:
        if step.shrink != 1:
            weights *= step.shrink
        if step.decay:
            _update_moments(gradient + weights * step.decay, buffers, step)
        else:
            _update_moments(gradient, buffers, step)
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

    Compared with the paper (model-labelled): the decay is multiplied by the whole learning rate, not only by the
    schedule's factor.
    """

    def _coefficients(self, rate: float, decay: float, momentum: float | None, count: int) -> Coefficients:
        step = super()._coefficients(rate, decay, momentum, count)
        return step._replace(decay=0.0, shrink=1 - rate * step.decay)


class LAMB(Adam):
    """The LAMB optimizer: Adam with each layer's update scaled by the trust ratio |weights| / |update|.

    Y. You et al., "Large Batch Optimization for Deep Learning", ICLR 2020, algorithm 2. The ratio is 1 if either norm
    is zero, and for biases and other 1-D parameters. The arguments are those of `Adam`.

    Compared with the authors' code (model-labelled): vectors get no trust ratio.

    Attributes:
        ratios: The trust ratio of each layer in the last step, for logging.
    """

    def __init__(self, *args: Any, epsilon: float = 1e-6, **kwargs: Any) -> None:
        super().__init__(*args, epsilon=epsilon, **kwargs)
        self.ratios = np.ones(0, np.float32)

    def step(self, gradient: Array, rate: float, momentum: float | None = None, scales: Scales = UNSCALED) -> None:
        """See `Optimizer.step`. The update is computed twice, for its norm and for its use, and is never stored."""
        by_group = self._begin_step(rate, momentum)
        selection = self._selection
        first_pass = tuple(step._replace(rule=Rule.LAMB_MOMENTS) for step in by_group)
        if not self._is_exact and self._update_tiles(gradient, scales, first_pass):
            self._set_ratios(self._measured_norms(selection))
            second_pass = tuple(step._replace(rule=Rule.LAMB) for step in by_group)
            self._update_tiles(gradient, scales, second_pass)
            return

        def update_of(block: UpdateBlock, step: Coefficients) -> Array:
            direction = _direction(self._state_of(block), step)
            if step.decay:
                return direction + self.parameters[block.parameters] * step.decay
            return direction

        def advance(block: UpdateBlock) -> Array:
            step = self._coefficients_of(block, by_group)
            _update_moments(self._scaled(gradient[block.parameters], scales), self._state_of(block), step)
            return update_of(block, step)

        def apply(block: UpdateBlock) -> None:
            step = self._coefficients_of(block, by_group)
            self.parameters[block.parameters] -= update_of(block, step) * step.rate

        self._set_ratios(self._norms_of(advance, selection))
        self._map(apply, self._blocks(selection))

    def _set_ratios(self, update_norms: Array) -> None:
        weight_norms = self.norms(self.parameters)
        with np.errstate(all="ignore"):
            self.ratios = np.where((weight_norms > 0) & (update_norms > 0), weight_norms / update_norms, 1.0)
        self._use_trust_ratios(self.ratios)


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

    def __init__(
        self, *args: Any, smoothing: float = 0.99, epsilon: float = 1e-8, momentum: float = 0.0, **kwargs: Any
    ) -> None:
        super().__init__(*args, **kwargs)
        self.smoothing = smoothing
        self.epsilon = epsilon
        self.momentum = momentum

    def _coefficients(self, rate: float, decay: float, momentum: float | None, count: int) -> Coefficients:
        momentum = self.momentum if momentum is None else momentum
        return Coefficients(Rule.RMSPROP, rate, decay, momentum, square_share=1 - self.smoothing, epsilon=self.epsilon)

    def _update_block(self, weights: Array, gradient: Array, *buffers: Array, step: Coefficients) -> None:
        square, velocity = buffers
        if step.decay:
            gradient = gradient + weights * step.decay
        square += (gradient * gradient - square) * step.square_share
        velocity *= step.momentum
        velocity += gradient / (np.sqrt(square) + step.epsilon)
        weights -= velocity * step.rate
