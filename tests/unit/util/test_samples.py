"""The order of interleaved cases, the spread of their samples, and timestamps."""

from datetime import datetime

import numpy as np
import pytest

from hpcdist.util.sampling import Spread, margin, now, order


def test_the_order_rotates_and_odd_rounds_are_reversed():
    orders = ["".join(order("abc", number)) for number in range(7)]
    assert orders == ["abc", "cba", "bca", "acb", "cab", "bac", "abc"]
    assert order([], 3) == []


def test_a_spread_is_the_median_and_the_middle_80_percent():
    assert Spread.of(range(11)) == Spread(5, 1, 9, 11)
    assert Spread.of([3.0]) == Spread(3, 3, 3, 1)


def test_a_timestamp_has_a_time_zone():
    assert datetime.fromisoformat(now()).tzinfo is not None


def test_confidence_bound_has_95_percent_coverage():
    draws = np.random.default_rng(0).normal(1.0, 2.0, (4000, 5))
    held = np.mean([values.mean() - margin(values) <= 1.0 for values in draws])
    assert held == pytest.approx(0.95, abs=0.01)
