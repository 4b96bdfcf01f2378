"""Stochastic gradient descent with momentum, Nesterov momentum, and layer-wise learning rates (LARS).

The update follows I. Sutskever et al., "On the importance of initialization and momentum in deep learning", ICML 2013.
The learning rate is applied outside the velocity, so that a change of rate takes effect immediately:

    velocity   = momentum * velocity + gradient + weight_decay * parameters
    parameters = parameters - rate * velocity

Compared with the paper (model-labelled): the rate stands outside the velocity, and `Nesterov` stores the look-ahead
point. Parameters with one dimension get no weight decay.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcdist.device.transfers import on_host
from hpcdist.kernels.update import UNSCALED, Coefficients, Rule, Scales
from hpcdist.optim.optimizer import Array, Optimizer


class Momentum(Optimizer):
    """SGD with momentum.

    Args:
        *args: Positional arguments of `Optimizer`.
        momentum: Momentum factor; 0 for plain SGD.
        **kwargs: Keyword arguments of `Optimizer`.
    """

    buffer_names = ("velocity",)
    rule = Rule.MOMENTUM

    def __init__(self, *args: Any, momentum: float = 0.9, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.momentum = momentum

    def _coefficients(self, rate: float, decay: float, momentum: float | None, count: int) -> Coefficients:
        momentum = self.momentum if momentum is None else momentum
        return Coefficients(self.rule, rate, decay, momentum)

    def _update_block(self, weights: Array, gradient: Array, *buffers: Array, step: Coefficients) -> None:
        (velocity,) = buffers
        velocity *= step.momentum
        velocity += gradient
        if step.decay:
            velocity += weights * step.decay
        weights -= velocity * step.rate


class Nesterov(Momentum):
    """SGD with Nesterov momentum. It takes the same arguments as `Momentum`."""

    rule = Rule.NESTEROV

    def _update_block(self, weights: Array, gradient: Array, *buffers: Array, step: Coefficients) -> None:
        (velocity,) = buffers
        if step.decay:
            gradient = gradient + weights * step.decay
        velocity *= step.momentum
        velocity += gradient
        weights -= (gradient + velocity * step.momentum) * step.rate


class LARS(Momentum):
    """The LARS optimizer: SGD with each layer's learning rate scaled by the ratio of its weight and gradient norms.

    Y. You et al., "Large Batch Training of Convolutional Networks", 2017, algorithm 1:

        local      = trust * |w| / (|g| + weight_decay * |w|)
        velocity   = momentum * velocity + rate * local * (gradient + weight_decay * parameters)
        parameters = parameters - velocity

    `local` is 1 if either norm is zero, and for biases and other 1-D parameters, so that zero-initialized parameters
    can still change.

    Compared with the paper (model-labelled): vectors get no trust ratio, and `hpcdist train` and
    `DistributedOptimizer` have a default trust coefficient of 0.02, not 0.001.

    Args:
        *args: Positional arguments of `Optimizer`.
        trust: The trust coefficient: the relative change of a layer in one step at learning rate 1.
        **kwargs: Keyword arguments of `Momentum`.

    Attributes:
        gradient_norms: Each layer's gradient norm before compression, for when `step` gets a compressed gradient. If
            None, the norms are computed from the gradient that `step` gets.
    """

    rule = Rule.LARS

    def __init__(self, *args: Any, trust: float = 0.001, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.trust = trust
        self.gradient_norms: Array | None = None
        self._ratios: Array = np.ones(0, np.float32)
        self._tables = None  # set if the GPU can compute the trust ratios itself, so that the host need not wait
        has_own_norms = kwargs.get("ranges") is None and "total" not in kwargs and not self._is_exact
        is_in_order = [layer.number for layer in self.layers] == [*range(self._layer_count)]
        if self._kernels and has_own_norms and is_in_order and self.layers:
            self._tables = self._kernels.lars_tables(self._is_plain)

    @property
    def ratios(self) -> Array:
        """The value of `local` for each layer in the last step, for logging."""
        return on_host(self._ratios)

    def step(self, gradient: Array, rate: float, momentum: float | None = None, scales: Scales = UNSCALED) -> None:
        """See `Optimizer.step`. `rate` is the global learning rate."""
        if self._kernels and self._tables and self.gradient_norms is None:
            self._use_trust_ratios(1.0)
            coefficients = self._coefficient_table(self._begin_step(rate, momentum))
            self._kernels.update_lars(gradient, scales, coefficients, self._tables, self.trust, self.weight_decay)
            self._ratios = self._tables.ratios
            return
        self._ratios = self._trust_ratios(gradient, scales)
        self._use_trust_ratios(self._ratios)
        super().step(gradient, rate, momentum, scales)

    def _update_block(self, weights: Array, gradient: Array, *buffers: Array, step: Coefficients) -> None:
        (velocity,) = buffers
        if step.decay:
            gradient = gradient + weights * step.decay
        velocity *= step.momentum
        velocity += gradient * step.rate
        weights -= velocity

    def _trust_ratios(self, gradient: Array, scales: Scales) -> Array:
        weight_norms = self.norms(self.parameters)
        uncompressed = self.gradient_norms
        gradient_norms = self.norms(gradient, scales) if uncompressed is None else on_host(uncompressed)
        with np.errstate(all="ignore"):
            ratios = self.trust * weight_norms / (gradient_norms + self.weight_decay * weight_norms)
        return np.where((weight_norms > 0) & (gradient_norms > 0), ratios, 1.0)
