"""The steps that a worker takes by itself: a model, samples, and an optimizer of its own."""

from __future__ import annotations

import time

import numpy as np

from hpcdist.asynchrony.fragment import Learnt
from hpcdist.asynchrony.samples import Samples
from hpcdist.data.prefetch import SampleCache
from hpcdist.models.model import Model
from hpcdist.optim.optimizer import Optimizer
from hpcdist.optim.policy import Policy


class Delays:
    """What workers wait for besides, where one that is slow or late is to be tried; here nothing."""

    def step(self, seconds: float) -> None:
        """After each step, which has taken so long."""

    def join(self) -> None:
        """Before a rank that was spared takes the place of a lost one."""


class LocalSteps:
    """See `worker.Learner`.

    Args:
        model: What learns.
        data: Of which it learns.
        samples: Who takes which.
        optimizer: Of this worker's parameters.
        policy: How fast to learn, after so many samples of all workers.
        delays: See there.
    """

    def __init__(
        self,
        model: Model,
        data: SampleCache,
        samples: Samples,
        optimizer: Optimizer,
        policy: Policy,
        delays: Delays | None = None,
    ) -> None:
        self.parameters = optimizer.parameters
        self.gradient = np.zeros_like(self.parameters)
        self._model, self._data, self._samples = model, data, samples
        self._optimizer, self._policy, self._delays = optimizer, policy, delays or Delays()

    def learn(self, worker: int, step: int, seen: int, moves: bool) -> Learnt:
        """See `worker.Learner`."""
        began = time.perf_counter()
        mine = self._samples.of(worker, step)
        if not len(mine):
            self.gradient[...] = 0
            return Learnt(0, 0.0, 0.0)
        with np.errstate(all="ignore"):  # what comes of it is looked at by servers
            loss, correct = self._model.loss_and_gradient(self.parameters, *self._data.read(mine), self.gradient)
            self.gradient /= len(mine)
            if moves:
                pace = self._policy.at(seen // self._policy.batch, seen)
                self._optimizer.step(self.gradient, pace.rate, pace.momentum)
        self._delays.step(time.perf_counter() - began)
        return Learnt(len(mine), float(loss), float(correct))
