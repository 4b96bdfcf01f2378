"""Schedules for the learning rate, batch size and momentum, as pure functions of training progress.

A schedule has no state to checkpoint and gives the same values on all ranks. Progress is measured in samples rather
than steps, because the batch size may grow during a run.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple


def constant(progress: float) -> float:
    """Return a learning-rate factor of 1 at any progress."""
    return 1.0


def cosine(progress: float) -> float:
    """Return the learning-rate factor of cosine decay, which falls from 1 to 0 as `progress` goes from 0 to 1.

    I. Loshchilov and F. Hutter, "SGDR", ICLR 2017. Compared with the paper (model-labelled): there are no restarts.
    """
    return 0.5 * (1 + math.cos(math.pi * progress))


def steps(progress: float) -> float:
    """Return the learning-rate factor of step decay: 1 at first, 0.1 from 50% of training, and 0.01 from 75%.

    K. He et al., CVPR 2016. No difference from the paper's schedule for CIFAR-10 was found (model-labelled).
    """
    return 0.1 ** ((progress >= 0.5) + (progress >= 0.75))


def polynomial(progress: float) -> float:
    """Return the learning-rate factor of quadratic decay, from 1 to 0, as used with LARS (Y. You et al., 2017)."""
    return (1 - progress) ** 2


def triangular(progress: float) -> float:
    """Return a learning-rate factor that cycles four times between 0.1 and 1 during training.

    L. Smith, "Cyclical Learning Rates", WACV 2017.
    """
    return 0.1 + 0.9 * (1 - abs(2 * (4 * progress % 1) - 1))


def one_cycle(progress: float) -> float:
    """Return the one-cycle learning-rate factor, which rises from 0.1 to 1, returns to 0.1, and then decays to 0.001.

    L. Smith and N. Topin, "Super-Convergence", 2018.
    """
    if progress >= 0.9:
        return 0.1 * 10 ** (-20 * (progress - 0.9))
    return 0.1 + 0.9 * (1 - abs(progress - 0.45) / 0.45)


ONE_CYCLE = "one-cycle"
DECAYS: dict[str, Callable[[float], float]] = {
    "constant": constant,
    "steps": steps,
    "cosine": cosine,
    "polynomial": polynomial,
    "triangular": triangular,
    ONE_CYCLE: one_cycle,
}
GROWTHS = {"grow-batch": steps, "seesaw": cosine}  # schedules that replace this decay with batch growth
NOISE_SCALE_POLICY = "noise-scale"
POLICIES = (*DECAYS, *GROWTHS, NOISE_SCALE_POLICY)
MAX_BATCH_GROWTH = 1000.0  # cap on the growth factor, because the noise scale diverges as the model converges
NOISE_SCALE_DIVISOR = 3  # the batch aims at a third of the noise scale, for a sample efficiency of 75%
ONE_CYCLE_MOMENTUM = 0.85, 0.95  # one-cycle momentum at the highest and at the lowest learning rate


class StepParams(NamedTuple):
    """The learning rate, batch size and momentum of one step. A momentum of None keeps the optimizer's own."""

    rate: float
    batch: int
    momentum: float | None


@dataclass(frozen=True)
class Policy:
    """The schedule of the learning rate, batch size and momentum for a training run.

    The warm-up, and the linear scaling of `--reference-batch`, follow Goyal et al., 2017. Compared with the paper
    (model-labelled): the warm-up starts near zero, not at the small batch's rate.

    Attributes:
        name: The schedule's name, such as "cosine" or "grow-batch"; `POLICIES` lists all names.
        rate: The peak learning rate.
        batch: The initial global batch size.
        samples: The total number of samples in the run.
        warmup: The number of linear warm-up steps. The first has the learning rate `rate / warmup`.
        most: The maximum batch size, for schedules that grow the batch.
        keeps_momentum: Whether the optimizer has a given momentum, which the schedule must not vary.
    """

    name: str
    rate: float
    batch: int
    samples: int
    warmup: int = 0
    most: int = 1 << 62
    keeps_momentum: bool = False

    def at(self, step: int, seen: int, noise: float = math.nan) -> StepParams:
        """Return the learning rate, batch size and momentum of the next step.

        Args:
            step: The number of completed steps.
            seen: The number of samples processed so far.
            noise: The gradient noise scale in samples, or NaN if unknown; see `hpcdist.optim.noise`.
        """
        if step < self.warmup:
            return self._momentum(StepParams(self.rate * (step + 1) / self.warmup, self.batch, None))
        if self.name == "constant":
            return self._peak
        warm = self.warmup * self.batch
        progress = min(1.0, max(0, seen - warm) / max(1, self.samples - warm))
        if self.name in GROWTHS:
            return self._grown(GROWTHS[self.name](progress))
        if self.name == NOISE_SCALE_POLICY:
            return self._from_noise_scale(noise)
        return self._momentum(StepParams(self.rate * DECAYS[self.name](progress), self.batch, None))

    @cached_property
    def _peak(self) -> StepParams:
        return StepParams(float(self.rate), self.batch, None)

    def _grown(self, factor: float) -> StepParams:
        """Return step settings that grow the batch size in place of multiplying the learning rate by `factor`.

        Once the batch size reaches its maximum, the learning rate decays instead.

        grow-batch: S. Smith et al., "Don't Decay the Learning Rate, Increase the Batch Size", ICLR 2018. seesaw doubles
        the batch and divides the rate by sqrt(2) wherever the rate would have been halved (Meterez et al.,
        "Seesaw", 2025). Compared with the authors' code (model-labelled): the batch always doubles, up to its maximum.
        """
        growth = min(1 / max(factor, 1e-9), self.most / self.batch)
        if self.name == "seesaw":
            doublings = int(math.log2(max(1.0, growth)))
            full = 1 / max(factor, 1e-9) >= 2 ** (doublings + 1)  # the batch is capped, so decay the rate
            left = factor * 2**doublings if full else 1.0
            return StepParams(self.rate * left * 2 ** (-doublings / 2), self.batch << doublings, None)
        growth = max(1, min(round(1 / max(factor, 1e-9)), self.most // self.batch))
        return StepParams(self.rate * factor * growth, self.batch * growth, None)

    def _from_noise_scale(self, noise: float) -> StepParams:
        """Return step settings whose batch size follows the gradient noise scale `noise`, in samples.

        The batch size is doubled until it nears a third of the noise scale. Once it reaches its maximum, the learning
        rate is lowered instead.

        With a batch of 1 / n of the noise scale, each sample brings n / (n + 1) of the best possible progress.
        """
        growth = min(max(1.0, noise / (NOISE_SCALE_DIVISOR * self.batch)), MAX_BATCH_GROWTH) if noise == noise else 1.0
        doublings = int(math.log2(min(growth, self.most / self.batch)))
        return StepParams(self.rate * min(1.0, (2 << doublings) / growth), self.batch << doublings, None)

    def _momentum(self, params: StepParams) -> StepParams:
        """Set the momentum in `params` for the one-cycle schedule, where it falls as the learning rate rises."""
        if self.name != ONE_CYCLE or self.keeps_momentum:
            return params
        light, heavy = ONE_CYCLE_MOMENTUM
        return params._replace(momentum=heavy - (heavy - light) * min(1.0, params.rate / self.rate))
