"""Tests of the cost model of gradient compression."""

import math

import pytest

from hpcdist.sgd.reduction.break_even import Cost

PLAIN, CODED = Cost(8e6, 0.1), Cost(1e6, 0.5)


@pytest.mark.parametrize(
    ("cost", "rate", "seconds"),
    [
        (CODED, 8e6, 1.5),  # encoded, then sent
        (CODED, 8e15, 0.5),
        (CODED._replace(buckets=5), 8e6, 1.1),  # encoding overlaps sending for all but the first bucket
        (CODED._replace(own=0.25), 8e7, 0.5),  # three other ranks use the cores while one sends
        (CODED._replace(own=0.25), 8e6, 1.125),
    ],
)
def test_cost_model_combines_encoding_sending_and_shared_cores(cost, rate, seconds):
    assert cost.took(rate) == pytest.approx(seconds)


def test_codec_matches_uncompressed_time_at_the_break_even_rate():
    rate = CODED.even(PLAIN)
    assert rate == pytest.approx(7 * 8e6 / 0.4, rel=2e-3)  # the 7/8 of the bytes saved pay for the encoding
    assert CODED.took(rate) == pytest.approx(PLAIN.took(rate), rel=2e-3)
    assert PLAIN._replace(payload=1e6).even(PLAIN) == math.inf
    assert PLAIN._replace(payload=9e6).even(PLAIN) == 0
