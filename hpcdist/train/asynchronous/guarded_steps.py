"""Keep the failed step of a worker from the servers, and send its model's warnings to rank 0."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.asynchrony.fragment import StepStats
from hpcdist.asynchrony.local_steps import LocalSteps
from hpcdist.asynchrony.messages import Notice
from hpcdist.asynchrony.server import Send
from hpcdist.data.dataset import DataError, Dataset
from hpcdist.data.prefetch import Request
from hpcdist.optim.layers import layers_of
from hpcdist.train.settings.config import Config
from hpcdist.train.step.bad_samples import Suspects, find_suspects
from hpcdist.train.step.health import GradientProbe, LossTrend
from hpcdist.util.user_code import describe_failure


class GuardedSteps(LocalSteps):
    """`LocalSteps` that raise `DataError` if a pass fails. The worker then sends nothing, and the run stops."""

    def __init__(self, config: Config, dataset: Dataset, send: Send, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._config = config
        self._dataset = dataset
        self._send = send
        self._probe = GradientProbe(self.gradient, layers_of(self._model.shapes))
        self._trend = LossTrend()
        self._sent_warnings = 0

    def learn(self, worker: int, step: int, seen: int, moves: bool) -> StepStats:
        """See `LocalSteps.learn`."""
        self._position = worker, step
        stats = super().learn(worker, step, seen, moves)
        for warning in self._model.warnings[self._sent_warnings :]:
            self._send(0, Notice(warning))
            self._sent_warnings += 1
        return stats

    def _mean_gradient(self, x: np.ndarray, y: np.ndarray) -> tuple[float, float, bool]:
        config = self._config
        try:
            loss, accuracy, counts = super()._mean_gradient(x, y)
        except Exception as error:
            where = describe_failure(error, config.model, config.loss)
            raise DataError(f"{config.model} fails in training: {where}; {self._suspects().text}") from None
        has_finite_loss = math.isfinite(loss) and (counts or loss != 0)  # a skipped step reports any other as 0
        if not has_finite_loss or self._probe.finds_non_finite(self.gradient):
            suspects = self._suspects()
            if suspects.are_bad and not counts:
                self._send(0, Notice(f"warning: a step is skipped, because {suspects.text}"))
            if counts and (suspects.are_bad or self._trend.is_stable):  # otherwise the server reports divergence
                raise DataError(f"the {'gradient' if has_finite_loss else 'loss'} is not finite: {suspects.text}")
        self._trend.add(loss)
        return loss, accuracy, counts

    def _suspects(self) -> Suspects:
        worker, step = self._position
        return find_suspects(MPI.COMM_SELF, self._dataset, [Request("train", self._samples.of(worker, step), step)])
