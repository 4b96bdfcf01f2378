"""The learning rate, batch size and momentum of each step, and the gradient noise scale that they may follow."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from hpcdist.optim.policy import NOISE_SCALE_POLICY, Policy, StepParams
from hpcdist.sgd.entries import Entries, load_entries

if TYPE_CHECKING:
    from hpcdist.optim.noise import NoiseScale


class LearningSchedule:
    """A `Policy` together with the measurement that it needs.

    Args:
        policy: The schedule.
        measures_noise: Whether to estimate the noise scale even if the schedule does not follow it.

    Attributes:
        noise: The estimate of the gradient noise scale, or None.
    """

    def __init__(self, policy: Policy, measures_noise: bool = False) -> None:
        self.policy = policy
        self._follows_noise = policy.name == NOISE_SCALE_POLICY
        self.noise: NoiseScale | None = None
        if measures_noise or self._follows_noise:
            from hpcdist.optim import noise

            self.noise = noise.NoiseScale()

    def at(self, step: int, samples: int) -> StepParams:
        """Return the settings of the step that follows `step` completed ones and `samples` samples."""
        noise_scale = self.noise.samples if self.noise else math.nan
        return self.policy.at(step, samples, noise_scale)

    def observe(self, local_squares: float, factor: float, norm: float, sizes: Sequence[int]) -> None:
        """Add a step to the estimate of the noise scale.

        Args:
            local_squares: The sum of `Gradients.local_squares` over the ranks.
            factor: What turned the sum of their gradients into the mean.
            norm: The norm of the mean gradient.
            sizes: The number of samples of each rank.
        """
        assert self.noise
        batch = sum(sizes)
        self.noise.add(local_squares * (factor * batch) ** 2, (norm * batch) ** 2, sizes)

    def state_dict(self) -> Entries:
        """Return a view of the estimate, if the schedule depends on it."""
        return {"noise scale": self.noise.state} if self.noise and self._follows_noise else {}

    def load_state_dict(self, stored: Mapping[str, Any]) -> None:
        """Continue from the entries of `state_dict`."""
        load_entries(self.state_dict(), stored)
