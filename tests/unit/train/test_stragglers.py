"""Who sets the pace is told by who does not wait."""

import pytest

from hpcdist.train.stragglers import stragglers


@pytest.mark.parametrize(
    ("shares", "found"),
    [
        ([0.5, 0.6, 0.02, 0.5], [2]),
        ([0.02, 0.5, 0.6, 0.03, 0.5, 0.7], [0, 3]),
        ([0.1, 0.2, 0.0, 0.1], []),  # nobody waits much
        ([0.5, 0.6, 0.3, 0.5], []),  # all wait, as for a slow network
        ([0.0], []),
    ],
)
def test_who_hardly_waits_sets_the_pace(shares, found):
    assert stragglers(shares) == found
