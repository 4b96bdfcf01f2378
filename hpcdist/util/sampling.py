"""Helpers for benchmarks: the order in which to repeat measurements, summary statistics, and timestamps."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import accumulate
from math import comb, inf, sqrt
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

T = TypeVar("T")
CLEAR_LEAD = 1.05  # the placement of memory alone can give a smaller lead
# One-sided 95% quantiles of Student's t distribution, by degrees of freedom.
STUDENT = {1: 6.314, 2: 2.920, 3: 2.353, 4: 2.132, 5: 2.015, 6: 1.943, 7: 1.895, 8: 1.860, 9: 1.833}


def order(items: Sequence[T], number: int) -> list[T]:
    """Return the order in which to measure `items` in repetition (round) `number` of a benchmark, to avoid order bias.

    The first item rotates every two rounds. Odd rounds reverse the preceding round, so that an item does not always
    run after the same neighbour.
    """
    first = number // 2 % len(items) if items else 0
    rotated = [*items[first:], *items[:first]]
    return rotated[::-1] if number % 2 else rotated


@dataclass(frozen=True)
class Spread:
    """Summary of `count` samples: the median and an interval [`low`, `high`] around it."""

    median: float
    low: float
    high: float
    count: int

    @classmethod
    def of(cls, values: Sequence[float] | NDArray[np.float64]) -> Spread:
        """Summarize one or more samples by their median and their 10th and 90th percentiles."""
        low, median, high = np.percentile(values, (10, 50, 90)).tolist()
        return cls(median, low, high, len(values))

    @classmethod
    def central(cls, values: Sequence[float] | NDArray[np.float64]) -> Spread:
        """Summarize times by their median and a range that holds a little over half of them, or all of up to six.

        Two series of the same work seldom have such ranges apart: one time in ten with three samples, and otherwise
        at most one in thirty.
        """
        ordered = sorted(map(float, values))
        outer = max(0, (len(ordered) - 3) // 4)
        return cls(float(np.median(ordered)), ordered[outer], ordered[-1 - outer], len(ordered))

    @classmethod
    def of_totals(cls, seconds: Sequence[float], counts: Sequence[int]) -> Spread:
        """Summarize rounds of `counts[i]` operations in `seconds[i]`, so that a rare slow one counts in full.

        The mean time per operation takes the median's place. The range is its 90 % confidence interval, but no wider
        than that of the rounds.
        """
        totals, weights = np.array(seconds), np.array(counts)
        mean = float(totals.sum() / weights.sum())
        error = margin((totals - mean * weights) / weights.mean()) if len(totals) > 1 else 0.0
        low = max(mean - error, float(min(totals / weights)))
        high = min(mean + error, float(max(totals / weights)))
        return cls(mean, min(low, mean), max(high, mean), len(totals))

    def rate(self, work: float) -> Spread:
        """Return `work` divided by these times."""
        return Spread(work / self.median, work / self.high, work / self.low, self.count)

    def beats(self, other: Spread) -> bool:
        """Return whether these times are clearly lower than `other`, which are from the same rounds."""
        return self.high < other.low and not self.is_close(other) and min(self.count, other.count) >= 3

    def is_close(self, other: Spread) -> bool:
        """Return whether the two times differ by at most `CLEAR_LEAD`."""
        return max(self.median, other.median) <= CLEAR_LEAD * min(self.median, other.median)

    @classmethod
    def bounded(cls, values: Sequence[float]) -> Spread:
        """Summarize ratios by their median and its one-sided 95% confidence bounds (order statistics).

        With fewer than five values there are no such bounds, and the interval is 0 to infinity.
        """
        ordered, count = sorted(values), len(values)
        tails = accumulate(comb(count, below) / 2**count for below in range(count))
        rank = sum(tail <= 0.05 for tail in tails)
        low, high = (ordered[rank - 1], ordered[-rank]) if rank else (0.0, inf)
        return cls(float(np.median(values)), low, high, count)


def margin(values: NDArray[np.float64]) -> float:
    """Return the one-sided 95% confidence margin (Student's t) of the mean of two or more values."""
    return STUDENT[min(len(values) - 1, max(STUDENT))] * float(values.std(ddof=1)) / sqrt(len(values))


def digits(value: float) -> str:
    """Format a number with three significant digits, or as an integer if it is at least 100."""
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"


def now() -> str:
    """Return the current local time in ISO 8601 format, with the UTC offset."""
    return datetime.now().astimezone().isoformat(timespec="seconds")
