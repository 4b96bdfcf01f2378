"""How fast to learn, from how many samples, with which momentum: a pure function of how far the run is.

So there is no state to save or to get wrong, and all ranks take the same. Progress counts samples, not steps, since a
step may take more samples later on.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple


def constant(progress: float) -> float:
    """Always 1."""
    return 1.0


def cosine(progress: float) -> float:
    """From 1 down to 0 along half a cosine; I. Loshchilov and F. Hutter, "SGDR", ICLR 2017, no restarts."""
    return 0.5 * (1 + math.cos(math.pi * progress))


def steps(progress: float) -> float:
    """A tenth from one half on, a hundredth from three quarters on, much as K. He et al., CVPR 2016."""
    return 0.1 ** ((progress >= 0.5) + (progress >= 0.75))


def polynomial(progress: float) -> float:
    """From 1 down to 0 along a parabola, as Y. You et al. train with LARS, 2017."""
    return (1 - progress) ** 2


def triangular(progress: float) -> float:
    """Up and down between a tenth and 1, four times; L. Smith, "Cyclical Learning Rates", WACV 2017."""
    return 0.1 + 0.9 * (1 - abs(2 * (4 * progress % 1) - 1))


def one_cycle(progress: float) -> float:
    """Up from a tenth to 1 and back, then to a thousandth; L. Smith and N. Topin, "Super-Convergence", 2018."""
    if progress >= 0.9:
        return 0.1 * 10 ** (-20 * (progress - 0.9))
    return 0.1 + 0.9 * (1 - abs(progress - 0.45) / 0.45)


DECAYS: dict[str, Callable[[float], float]] = {
    "constant": constant,
    "steps": steps,
    "cosine": cosine,
    "polynomial": polynomial,
    "triangular": triangular,
    "one-cycle": one_cycle,
}
GROWTHS = {"grow-batch": steps, "seesaw": cosine}  # where these fall, more samples make up for it
MEASURED = "noise-scale"
POLICIES = (*DECAYS, *GROWTHS, MEASURED)
LOUDEST = 1000.0  # times the batch: the noise scale is without a limit where a model has learnt all
THRIFT = 3  # of the noise scale, the batch is one part in so many: a step then wastes a quarter of its samples
LIGHTEST = 0.85, 0.95  # momentum of one-cycle at the highest rate, and at the lowest


class StepParams(NamedTuple):
    """What a step goes by; the momentum is the optimizer's own if it is None."""

    rate: float
    batch: int
    momentum: float | None


@dataclass(frozen=True)
class Policy:
    """Rate, batch and momentum over a run.

    Attributes:
        name: One of `POLICIES`.
        rate: The largest learning rate.
        batch: Samples of a step at first.
        samples: Of the whole run.
        warmup: Steps of linear warm-up; the first of them already learns (P. Goyal et al., "Accurate, Large Minibatch
            SGD", 2017).
        most: Samples of a step at most, where the batch grows.
    """

    name: str
    rate: float
    batch: int
    samples: int
    warmup: int = 0
    most: int = 1 << 62

    def at(self, step: int, seen: int, noise: float = math.nan) -> StepParams:
        """The pace of the next step.

        Args:
            step: Steps done.
            seen: Samples seen.
            noise: The gradient noise scale in samples, if it is known; see `hpcdist.optim.noise`.
        """
        if step < self.warmup:
            return self._momentum(0.0, StepParams(self.rate * (step + 1) / self.warmup, self.batch, None))
        warm = self.warmup * self.batch
        progress = min(1.0, max(0, seen - warm) / max(1, self.samples - warm))
        if self.name in GROWTHS:
            return self._grown(GROWTHS[self.name](progress))
        if self.name == MEASURED:
            return self._as_noisy(noise)
        return self._momentum(progress, StepParams(self.rate * DECAYS[self.name](progress), self.batch, None))

    def _grown(self, factor: float) -> StepParams:
        """More samples instead of a lower rate, as far as they are allowed.

        grow-batch: S. Smith et al., "Don't Decay the Learning Rate, Increase the Batch Size", ICLR 2018. seesaw: where
        the rate would be halved, the batch is doubled and the rate divided by the root of 2; "Seesaw", 2025.
        """
        growth = min(1 / max(factor, 1e-9), self.most / self.batch)
        if self.name == "seesaw":
            doublings = int(math.log2(max(1.0, growth)))
            full = 1 / max(factor, 1e-9) >= 2 ** (doublings + 1)  # the batch grows no more, and the rate falls on
            left = factor * 2**doublings if full else 1.0
            return StepParams(self.rate * left * 2 ** (-doublings / 2), self.batch << doublings, None)
        growth = max(1, min(round(1 / max(factor, 1e-9)), self.most // self.batch))
        return StepParams(self.rate * factor * growth, self.batch * growth, None)

    def _as_noisy(self, noise: float) -> StepParams:
        """A part of the samples by which noise would go, in powers of 2; above the most, the rate falls instead.

        At the noise scale itself a step is worth half of its samples; at a part of 1 / n, n / (n + 1) of them.
        """
        growth = min(max(1.0, noise / (THRIFT * self.batch)), LOUDEST) if noise == noise else 1.0
        doublings = int(math.log2(min(growth, self.most / self.batch)))
        return StepParams(self.rate * min(1.0, (2 << doublings) / growth), self.batch << doublings, None)

    def _momentum(self, progress: float, pace: StepParams) -> StepParams:
        """The momentum of one-cycle goes down where the rate goes up."""
        if self.name != "one-cycle":
            return pace
        light, heavy = LIGHTEST
        return pace._replace(momentum=heavy - (heavy - light) * min(1.0, pace.rate / self.rate))
