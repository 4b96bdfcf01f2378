"""When a run saves: at fixed steps, or at an interval in time that follows from the cost of a save.

J. W. Young, "A first order approximation to the optimum checkpoint interval", Communications of the ACM 17 (1974): with
a failure every M seconds on average and a cost of C seconds per checkpoint, an interval of sqrt(2 C M) seconds loses
the least time. The higher-order terms of J. T. Daly (2006) matter only when C is not small compared with M.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from hpcdist.checkpoint.store import Store

FIRST = 10  # steps until the first save, which shows early that saving works, and what it costs
FIXED = 500  # steps between saves that must not depend on the time
BUDGET = 0.01  # the share of the run time that saving may take
MTBF = 24 * 3600.0  # the assumed seconds between failures
SHORTEST = 60.0  # seconds between saves


class Frequency:
    """Decides when `Run` and `hpcdist train` save. Nothing here communicates.

    Clocks differ, so the caller sends rank 0's `has_elapsed` with each step's all-reduce, and sets `is_time` to it.

    Args:
        every: The steps between saves, or `math.inf` for none. With 0, the other arguments decide.
        budget: The largest share of the run time to spend on saving, or 0 for no limit.
        mtbf: The mean seconds between failures, or 0 to ignore them. If `budget` is 0 too, both have their defaults.
        is_fixed: Whether saves must be at fixed steps, as with a codec, whose state a save changes.

    Attributes:
        is_time: Whether the ranks have agreed that the interval has elapsed.
    """

    def __init__(self, every: float = 0, budget: float = 0.0, mtbf: float = 0.0, is_fixed: bool = False) -> None:
        is_default = not (budget or mtbf)
        self._every = every
        self._is_by_time = not (every or is_fixed)
        self._budget = BUDGET if is_default else budget
        self._mtbf = MTBF if is_default else mtbf
        self._shortest = SHORTEST if is_default else 0.0
        self.begin(0)

    def begin(self, step: int) -> None:
        """Schedule the first save of a launch that starts after `step` steps."""
        is_on_schedule = self._every or self.next_fixed(step - 1) == step  # then it matches an uninterrupted run
        self._schedule(self.next_fixed(step) if is_on_schedule and not self._is_by_time else step + FIRST, SHORTEST)

    def next_fixed(self, step: int) -> float:
        """Return the first step after `step` at which a run saves if it cannot save by time."""
        if not self._every and step < FIRST:
            return FIRST
        every = self._every or FIXED
        return (step // every + 1) * every

    def _schedule(self, step: float, seconds: float) -> None:
        self._next_step = step
        self._deadline = time.perf_counter() + seconds
        self.is_time = False

    @property
    def has_elapsed(self) -> bool:
        """Whether the interval has elapsed by this rank's clock."""
        return self._is_by_time and time.perf_counter() >= self._deadline

    def due(self, step: int) -> bool:
        """Return whether a save is due after `step` steps."""
        return self.is_time or step >= self._next_step

    @contextmanager
    def saving(self, step: int, store: Store) -> Iterator[None]:
        """Time the save of `step` in this block, and schedule the next."""
        began = time.perf_counter()
        yield
        interval = self.interval(time.perf_counter() - began)
        until_commit = store.last.total if store.last else 0.0  # the next save would wait for that
        self._schedule(math.inf if self._is_by_time else self.next_fixed(step), max(interval, until_commit))

    def interval(self, cost: float) -> float:
        """Return the seconds between saves that block training for `cost` seconds: Young's optimum, within limits."""
        within_budget = cost / self._budget if self._budget else 0.0
        return max(self._shortest, within_budget, math.sqrt(2 * cost * self._mtbf))
