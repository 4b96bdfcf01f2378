"""A worker's local training step: read a batch, compute the gradient, and optionally apply the local optimizer."""

from __future__ import annotations

import math
import time
from typing import NamedTuple

import numpy as np

from hpcdist.asynchrony.fragment import StepStats
from hpcdist.asynchrony.samples import Samples
from hpcdist.data.prefetch import SampleCache
from hpcdist.models.model import Model, Tally, views
from hpcdist.optim.optimizer import Optimizer, clip, norm_of
from hpcdist.optim.policy import Policy
from hpcdist.optim.precision import TYPES, LossScale


class Delays:
    """Hooks that tests and benchmarks override to simulate slow or late workers. The defaults do nothing."""

    def step(self, seconds: float) -> None:
        """Optionally delay the worker after a local step that took `seconds`."""

    def join(self) -> None:
        """Optionally delay a spare rank before it replaces a failed worker."""


class StepOptions(NamedTuple):
    """How a worker computes its gradients.

    Attributes:
        seed: Seed of the model's randomness, such as dropout.
        clip: Maximum norm of the worker's gradient, or 0 for no clipping.
        dtype: Type of the forward and backward passes. Each worker has its own loss scale for a 16-bit type.
        loss_scale: A static loss scale, or 0 for a dynamic one.
    """

    seed: int = 0
    clip: float = 0.0
    dtype: np.dtype = TYPES["float32"]
    loss_scale: float = 0.0


class LocalSteps:
    """The computation of one asynchronous worker: it reads batches, computes gradients and takes optimizer steps.

    Args:
        model: Model that computes the loss and gradient.
        data: Training data.
        samples: Assignment of sample indices to each worker and step.
        optimizer: Optimizer that holds this worker's copy of the parameters.
        policy: Learning-rate schedule, indexed by the number of samples processed by all workers.
        delays: Hooks that inject delays. Default: no delays.
        options: Clipping and precision. Default: none, and float32.
    """

    def __init__(
        self,
        model: Model,
        data: SampleCache,
        samples: Samples,
        optimizer: Optimizer,
        policy: Policy,
        delays: Delays | None = None,
        options: StepOptions | None = None,
    ) -> None:
        self.parameters = optimizer.parameters
        self.gradient = np.zeros_like(self.parameters)
        self._statistics = [views(self.gradient, model.shapes)[name] for name in model.statistics]
        self._model, self._data, self._samples = model, data, samples
        self._optimizer, self._policy, self._delays = optimizer, policy, delays or Delays()
        self._options = options = options or StepOptions()
        self._loss_scale = LossScale(options.loss_scale) if options.dtype.itemsize < 4 else None

    def learn(self, worker: int, step: int, seen: int, moves: bool) -> StepStats:
        """Compute the mean gradient of a worker's batch at `step`, and return the step's training statistics.

        If `moves` is true, the local optimizer also applies the gradient. `seen` is the number of samples processed by
        all workers, which determines the learning rate.
        """
        began = time.perf_counter()
        mine = self._samples.of(worker, step)
        if len(mine) < self._model.least_batch:
            self.gradient[...] = 0
            return StepStats(0, 0.0, 0.0)
        with np.errstate(all="ignore"):  # divergence is detected on the server
            x, y = self._data.read(mine, step)
            self._model.begin(self._options.seed, step, worker)
            loss, accuracy, counts = self._mean_gradient(x, y)
            if moves and counts:
                pace = self._policy.at(seen // self._policy.batch, seen)
                self._model.adjust(self.parameters, self.gradient)
                self._optimizer.step(self.gradient, pace.rate, pace.momentum)
        self._delays.step(time.perf_counter() - began)
        return StepStats(len(mine), loss * len(mine), accuracy * len(mine))

    def _mean_gradient(self, x: np.ndarray, y: np.ndarray) -> tuple[float, float, bool]:
        """Compute and clip `gradient`. Return the mean loss, the accuracy, and whether nothing overflowed."""
        options, scaler = self._options, self._loss_scale
        if scaler is None:
            tally = Tally.of(self._model.loss_and_gradient(self.parameters, x, y, self.gradient), len(x))
            self.gradient /= tally.weight or 1
        else:
            low = self.parameters if self._model.has_autocast else self.parameters.astype(options.dtype)
            scaled = np.empty_like(self.gradient, options.dtype)
            tally = Tally.of(self._model.loss_and_gradient(low, x, y, scaled, scale=scaler.scale / len(x)), len(x))
            self.gradient[...] = scaled
            self.gradient /= scaler.scale * ((tally.weight or 1) / len(x))
        loss, accuracy = tally.means()
        statistics = [each.copy() for each in self._statistics]  # they are no part of the gradient's norm
        for each in self._statistics:
            each[...] = 0
        norm = norm_of(self._optimizer.norms(self.gradient)) if scaler or options.clip else 0.0
        try:
            counts = scaler is None or scaler.take(math.isfinite(norm))
        except OverflowError:  # the server reports this loss as divergence
            return math.nan, accuracy, False
        if not counts:
            self.gradient[...] = 0
            return loss if math.isfinite(loss) else 0.0, accuracy, False
        if options.clip:
            clip(self.gradient, norm, options.clip)
        for each, values in zip(self._statistics, statistics, strict=True):
            each[...] = values
        return loss, accuracy, True
