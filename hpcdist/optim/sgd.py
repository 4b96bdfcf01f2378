"""Stochastic gradient descent with momentum, Nesterov momentum, and layer-wise learning rates (LARS).

The update follows I. Sutskever et al., "On the importance of initialization and momentum in deep learning", ICML 2013.
The learning rate is applied outside the velocity, so that a change of rate takes effect immediately:

    velocity   = momentum * velocity + gradient + weight_decay * parameters
    parameters = parameters - rate * velocity
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcdist.device.transfers import on_host
from hpcdist.kernels.device import Device
from hpcdist.kernels.lars import update as lars_update
from hpcdist.kernels.segments import Segments
from hpcdist.kernels.sgd import update as sgd_update
from hpcdist.kernels.update import UNSCALED, Coefficients, Rule, Scales
from hpcdist.optim.layers import Layer
from hpcdist.optim.optimizer import Array, Optimizer, kernels_for


class Momentum(Optimizer):
    """SGD with momentum.

    Args:
        *rest: Positional arguments of `Optimizer`.
        momentum: Momentum factor; 0 for plain SGD.
        on: The device whose fused kernel applies the update. Default: the parameters' device, if it has such a kernel.
        **more: Keyword arguments of `Optimizer`.
    """

    memory = ("velocity",)
    rule = Rule.MOMENTUM

    def __init__(self, *rest: Any, momentum: float = 0.9, on: Device | None = None, **more: Any) -> None:
        super().__init__(*rest, **more)
        self.momentum = momentum
        whole = sum(layer.stop - layer.start for layer in self.layers) == self.parameters.size
        in_order = [layer.number for layer in self.layers] == [*range(self._count)]  # shards may be in any order
        self._on = (on or kernels_for(self.parameters)) if whole and in_order else None
        if self._on:
            self._segments = Segments([layer.stop - layer.start for layer in self.layers], on=self._on)
            decays = [0.0 if layer.plain else self.weight_decay for layer in self.layers]
            self._decays = self._on.put(np.array(decays, np.float32))
            self._rates = self._on.zeros(len(decays), np.float32)

    @property
    def _leaves_out_layers(self) -> bool:
        return len(self.layers) < self._count

    def step(self, gradient: Array, rate: float, momentum: float | None = None, scales: Scales = UNSCALED) -> None:
        """See `Optimizer.step`. On a GPU, one launch updates all layers of an optimizer that is not sharded."""
        if not self._on or self._leaves_out_layers:
            super().step(gradient, rate, momentum, scales)
            return
        self.steps += 1
        self._rates[...] = rate
        arrays = self.parameters, self.kept["velocity"], gradient
        momentum = self.momentum if momentum is None else momentum
        sgd_update(*arrays, self._segments, self._rates, self._decays, momentum, scales=scales, on=self._on)

    def _coefficients(self, layer: Layer, rate: float, momentum: float | None) -> Coefficients:
        return Coefficients(self.rule, rate, self._decay_of(layer), self.momentum if momentum is None else momentum)

    def _change(self, w: Array, g: Array, *kept: Array, step: Coefficients) -> None:
        (v,) = kept
        v *= step.momentum
        v += g
        if step.decay:
            v += w * step.decay
        w -= v * step.rate


class Nesterov(Momentum):
    """SGD with Nesterov momentum. It takes the same arguments as `Momentum`."""

    rule = Rule.NESTEROV

    def __init__(self, *rest: Any, **more: Any) -> None:
        super().__init__(*rest, **more)
        self._on = None  # there is no kernel for all layers at once

    def _change(self, w: Array, g: Array, *kept: Array, step: Coefficients) -> None:
        (v,) = kept
        slope = g + w * step.decay if step.decay else g
        v *= step.momentum
        v += slope
        w -= (slope + v * step.momentum) * step.rate


class LARS(Momentum):
    """The LARS optimizer: SGD with each layer's learning rate scaled by the ratio of its weight and gradient norms.

    Y. You et al., "Large Batch Training of Convolutional Networks", 2017, algorithm 1:

        local      = trust * |w| / (|g| + weight_decay * |w|)
        velocity   = momentum * velocity + rate * local * (gradient + weight_decay * parameters)
        parameters = parameters - velocity

    `local` is 1 if either norm is zero, and for biases and other 1-D parameters, so that zero-initialized parameters
    can still change.

    Args:
        *rest: Positional arguments of `Optimizer`.
        trust: The trust coefficient: the relative change of a layer in one step at learning rate 1.
        **more: Keyword arguments of `Momentum`.

    Attributes:
        slopes: Per-layer gradient norms, estimated before compression, for when gradient compression passes a modified
            gradient to `step`. If None, the norms are computed from the gradient that `step` receives.
    """

    rule = Rule.LARS

    def __init__(self, *rest: Any, trust: float = 0.001, **more: Any) -> None:
        super().__init__(*rest, **more)
        self.trust = trust
        self.slopes: Array | None = None
        self._ratios: Array = np.ones(0, np.float32)
        if self._on:
            self._plain = self._on.put(np.array([layer.plain for layer in self.layers], bool))
            self._ratios = self._device_ratios = self._on.zeros(len(self.layers), np.float32)

    @property
    def ratios(self) -> Array:
        """The value of `local` for each layer in the last step, for logging."""
        return on_host(self._ratios)

    def step(self, gradient: Array, rate: float, momentum: float | None = None, scales: Scales = UNSCALED) -> None:
        """See `Optimizer.step`. `rate` is the global learning rate."""
        if not self._on or self._leaves_out_layers:
            self._ratios = self._local(gradient, scales)
            super().step(gradient, rate, momentum, scales)
            return
        self.steps += 1
        self._ratios = self._device_ratios
        lars_update(
            self.parameters,
            self.kept["velocity"],
            gradient,
            self._segments,
            rate=rate,
            trust=self.trust,
            momentum=self.momentum if momentum is None else momentum,
            decay=self.weight_decay,
            plain=self._plain,
            norms=None if self.slopes is None else self._on.put(self.slopes),
            ratios=self._ratios,
            scales=scales,
            on=self._on,
        )

    def _coefficients(self, layer: Layer, rate: float, momentum: float | None) -> Coefficients:
        return super()._coefficients(layer, rate if layer.plain else rate * float(self._ratios[layer.number]), momentum)

    def _change(self, w: Array, g: Array, *kept: Array, step: Coefficients) -> None:
        (v,) = kept
        v *= step.momentum
        v += (g + w * step.decay if step.decay else g) * step.rate
        w -= v

    def _local(self, gradient: Array, scales: Scales) -> Array:
        w = self.norms(self.parameters)
        g = self.norms(gradient, scales) if self.slopes is None else on_host(self.slopes)
        with np.errstate(all="ignore"):
            return np.where((w > 0) & (g > 0), self.trust * w / (g + self.weight_decay * w), 1.0)
