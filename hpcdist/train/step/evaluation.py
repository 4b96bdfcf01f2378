"""Evaluate the model of a synchronous run between two steps."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np

from hpcdist.train.output.log import Scores
from hpcdist.train.step.accuracy import Evaluator, never
from hpcdist.train.step.trainer import Trainer
from hpcdist.train.step.user_errors import UserCodeError


class TrainerEvaluation:
    """The `Evaluation` of a `Trainer`. It leaves the replicas equal, even if the model writes to its parameters."""

    def __init__(self, trainer: Trainer) -> None:
        self.trainer = trainer
        place = trainer.strategy.test_place or trainer.strategy.place
        width = trainer.strategy.pass_width
        self.evaluator = Evaluator(
            trainer.comm, trainer.config, trainer.model, trainer.data, place, width, trainer.device, trainer.loader
        )

    @property
    def is_evaluation_due(self) -> bool:
        """See `Evaluation`."""
        trainer = self.trainer
        every = trainer.config.eval_every
        if every:
            is_periodic = trainer.completed_steps % every == 0
        else:
            is_periodic = trainer.samples_seen % trainer.epoch_samples == 0
        return is_periodic or trainer.samples_seen >= trainer.total_samples

    @property
    def evaluation_writes(self) -> bool:
        """See `Evaluation`. Collective."""
        trainer = self.trainer
        return trainer.model.runs_user_code and any(trainer.comm.allgather(trainer.replicas.has_seen_writes))

    def evaluate_splits(self, should_stop: Callable[[], bool] = never) -> dict[str, Scores]:
        """See `Evaluation`. Raise `AgreedError` if a loss is not finite or the replicas differ."""
        trainer = self.trainer
        trainer.check_replicas()
        trainer.weights.invalidate()
        trainer.replicas.watch(trainer.updater.wait_for_master, everything=True, spare=self._spare_buffer())
        run = trainer.strategy.evaluation_pass(trainer.weights.master, trainer.updater.wait_for)
        try:
            scores = self.evaluator.all_splits(run, should_stop)
            for split, score in scores.items():
                if not math.isfinite(score.loss):
                    symptom = f"the {split} loss became {score.loss} after step {trainer.completed_steps}"
                    raise trainer.failures.non_finite_error(symptom, self.evaluator.suspects(split))
            trainer.skipped.collect()
            trainer.replicas.unify()
        except UserCodeError as error:
            raise trainer.failures.roll_back(error) from None
        return scores

    def _spare_buffer(self) -> np.ndarray | None:
        """Return a buffer like the flat parameters that is free between two steps, if there is one."""
        trainer = self.trainer
        for buffer in (trainer.gradients.local, trainer.strategy.earlier_sum):
            if buffer is not None and buffer.dtype == trainer.weights.master.dtype:
                return buffer
        return None
