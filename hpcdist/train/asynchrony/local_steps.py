"""A worker's local training step: read a batch, compute the gradient, and optionally apply the local optimizer."""

from __future__ import annotations

import time

import numpy as np

from hpcdist.data.prefetch import Prefetcher, SampleCache
from hpcdist.models.model import Model, Tally
from hpcdist.optim.optimizer import Optimizer
from hpcdist.optim.policy import Policy
from hpcdist.train.asynchrony.fragment import StepStats
from hpcdist.train.asynchrony.samples import Samples


class Delays:
    """Hooks that tests and benchmarks override to simulate slow or late workers. The defaults do nothing."""

    def step(self, seconds: float) -> None:
        """Optionally delay the worker after a local step that took `seconds`."""

    def join(self) -> None:
        """Optionally delay a spare rank before it replaces a failed worker."""


class LocalSteps:
    """The computation of one asynchronous worker: it reads batches, computes gradients and takes optimizer steps.

    Args:
        model: Model that computes the loss and gradient.
        data: Training data.
        samples: Assignment of sample indices to each worker and step.
        optimizer: Optimizer that holds this worker's copy of the parameters.
        policy: Learning-rate schedule, indexed by the number of samples processed by all workers.
        delays: Hooks that inject delays. Default: no delays.
    """

    def __init__(
        self,
        model: Model,
        data: SampleCache | Prefetcher,
        samples: Samples,
        optimizer: Optimizer,
        policy: Policy,
        delays: Delays | None = None,
    ) -> None:
        self.parameters = optimizer.parameters
        self.gradient = self._gradient = np.zeros_like(self.parameters)
        self._model, self._data, self._samples = model, data, samples
        self._optimizer, self._policy, self._delays = optimizer, policy, delays or Delays()

    def learn(self, worker: int, step: int, seen: int, moves: bool) -> StepStats:
        """Compute the mean gradient of a worker's batch at `step`, and return the step's training statistics.

        If `moves` is true, the local optimizer also applies the gradient. `seen` is the number of samples processed by
        all workers, which determines the learning rate.
        """
        began = time.perf_counter()
        mine = self._samples.of(worker, step)
        if len(mine) < self._model.least_batch:
            self._gradient[...] = 0
            return StepStats(0, 0.0, 0.0)
        with np.errstate(all="ignore"):  # divergence is detected on the server
            loss, accuracy, counts = self._mean_gradient(worker, step, mine)
            if moves and counts:
                pace = self._policy.at(seen // self._policy.batch, seen)
                self._model.adjust(self._optimizer.parameters, self._gradient)
                self._optimizer.step(self._gradient, pace.rate, pace.momentum)
        self._delays.step(time.perf_counter() - began)
        return StepStats(len(mine), loss * len(mine), accuracy * len(mine))

    def _mean_gradient(self, worker: int, step: int, indices: np.ndarray) -> tuple[float, float, bool]:
        """Compute the gradient. Return the mean loss, the accuracy, and whether the gradient is to be applied."""
        x, y = self._data.read(indices, step)
        self._model.begin(0, step, worker)
        tally = Tally.of(self._model.loss_and_gradient(self.parameters, x, y, self._gradient), len(x))
        self._gradient /= tally.weight or 1
        return *tally.means(), True
