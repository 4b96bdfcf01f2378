"""The checkpoint interval: fixed, or derived from the measured cost of a save and the mean time between failures.

J. W. Young, "A first order approximation to the optimum checkpoint interval", Communications of the ACM 17 (1974): with
a failure every M seconds on average and a cost of C seconds per checkpoint, an interval of sqrt(2 C M) seconds loses
the least time. The higher-order terms of J. T. Daly (2006) matter only when C is not small compared with M.
"""

from __future__ import annotations

import math

FIRST = 10  # steps until the first checkpoint of an adaptive interval, before any cost has been measured


class Frequency:
    """Decides at which training steps to save a checkpoint. All ranks must call it with the same values.

    Args:
        every: Steps between checkpoints, or 0 to derive the interval from `budget` and `mtbf`.
        budget: Maximum fraction of the run time to spend on checkpoints, or 0 for no limit.
        mtbf: Mean time between failures in seconds, or 0 to ignore failures.

    Attributes:
        on: Whether periodic checkpoints are enabled.
        adapts: Whether the interval is adaptive, so that the caller should call `adapt` after each save.
    """

    def __init__(self, every: int = 0, budget: float = 0.0, mtbf: float = 0.0) -> None:
        self.budget, self.mtbf = budget, mtbf
        self.adapts = not every and bool(budget or mtbf)
        self.on = bool(every) or self.adapts
        self._every = every or FIRST
        self._saved = 0

    def begin(self, step: int) -> None:
        """Set the step at which training starts or resumes, so that the next checkpoint is scheduled from there."""
        self._saved = step - step % self._every if not self.adapts else step

    def due(self, step: int) -> bool:
        """Return whether a checkpoint is due after `step` steps."""
        return self.on and step >= self._saved + self._every

    def adapt(self, cost: float, seconds_per_step: float, least: float = 0.0) -> None:
        """Recompute the number of steps between checkpoints from the latest measurements.

        Args:
            cost: Seconds for which the last save blocked training.
            seconds_per_step: Mean step time since the previous save.
            least: Minimum interval in seconds: the time a save takes to commit, since the next save would wait for it.
        """
        self._every = max(1, math.ceil(max(self.interval(cost), least) / seconds_per_step))

    def interval(self, cost: float) -> float:
        """Return the seconds between checkpoints, given that one save blocks training for `cost` seconds.

        This is Young's optimum, sqrt(2 * cost * mtbf), or longer if saving would exceed the allowed fraction of run
        time.
        """
        within_budget = cost / self.budget if self.budget else 0.0
        young = math.sqrt(2 * cost * self.mtbf)
        return max(within_budget, young)
