"""Online estimation of the gradient noise scale, which predicts the largest useful batch size.

S. McCandlish et al., "An Empirical Model of Large-Batch Training", 2018, appendix A. The noise scale is tr(S) / |G|^2,
where G is the true gradient and S is the covariance of per-sample gradients. With smaller batches noise dominates the
update; much larger batches bring little benefit.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

EMA_DECAY = 0.98  # decay of the moving averages; the estimate from a single step is very noisy


class NoiseScale:
    """A running estimate of the gradient noise scale, from the norms of local and all-reduced gradients.

    Attributes:
        state: The exponential moving averages of |G|^2 and tr(S), and their total weight. Saved in checkpoints.
    """

    def __init__(self) -> None:
        self.state = np.zeros(3)

    def add(self, apart: float, whole: float, parts: Sequence[int]) -> None:
        """Update the estimate of the gradient noise scale with the gradient norms of one training step.

        Args:
            apart: The squared norm of each rank's local gradient (summed over its samples), added up over all ranks.
            whole: The squared norm of the gradient summed over the whole batch.
            parts: The number of samples in each rank's local batch.
        """
        batch, squares = sum(parts), sum(part * part for part in parts)
        if batch * batch == squares or not math.isfinite(whole):
            return  # the estimate needs two non-empty shards and a finite gradient
        true = (whole - apart) / (batch * batch - squares)
        self.state += (1 - EMA_DECAY) * (np.array([true, (apart - squares * true) / batch, 1.0]) - self.state)

    @property
    def samples(self) -> float:
        """The gradient noise scale in samples, which is roughly the largest useful batch size.

        It is NaN before the first estimate, and inf if the true gradient cannot be distinguished from noise.
        """
        true, scatter, weight = self.state.tolist()
        if not weight:
            return math.nan
        return scatter / true if true > 0 else math.inf
