"""The order of interleaved cases, the spread of their samples, and timestamps."""

from datetime import datetime

import pytest

from hpcdist.util.sampling import Spread, now, order


def test_the_order_rotates_and_odd_rounds_are_reversed():
    orders = ["".join(order("abc", number)) for number in range(7)]
    assert orders == ["abc", "cba", "bca", "acb", "cab", "bac", "abc"]
    assert order([], 3) == []


def test_a_spread_is_the_median_and_the_middle_80_percent():
    assert Spread.of(range(11)) == Spread(5, 1, 9, 11)
    assert Spread.of([3.0]) == Spread(3, 3, 3, 1)


def test_a_timestamp_has_a_time_zone():
    assert datetime.fromisoformat(now()).tzinfo is not None


def test_ratios_are_paired_by_round_before_the_median():
    assert Spread.paired([1.0, 2.0, 9.0], [2.0, 20.0, 10.0]).median == 0.5


def test_round_lists_of_different_length_are_rejected():
    with pytest.raises(ValueError, match="shorter"):
        Spread.paired([1.0, 2.0], [1.0])
