"""Straggler detection from the fraction of time that each rank waits."""

import pytest

from hpcdist.train.stragglers import stragglers


@pytest.mark.parametrize(
    ("shares", "found"),
    [
        ([0.5, 0.6, 0.02, 0.5], [2]),
        ([0.02, 0.5, 0.6, 0.03, 0.5, 0.7], [0, 3]),
        ([0.1, 0.2, 0.0, 0.1], []),  # no rank waits much
        ([0.5, 0.6, 0.3, 0.5], []),  # all ranks wait, as on a slow network
        ([0.0], []),
    ],
)
def test_rank_that_barely_waits_is_the_straggler(shares, found):
    assert stragglers(shares) == found
