"""Tests of the compression cost model and of the break-even rates in the benchmark report."""

import math

import pytest

from hpcdist.sgd.reduction.break_even import Cost
from hpcdist.tools.bench.compression.report import DENSE, CompressionResult, Part, text
from hpcdist.tools.bench.harness.saved import Report
from hpcdist.util.sampling import Spread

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


def row(codec, rate, cost):
    """Return a result row whose communication time is the one that `cost` predicts."""
    spread = Spread(cost.took(rate or 1e15), 0, 0, 1)
    return CompressionResult(codec, rate, cost.buckets, int(cost.payload), 0, spread, spread, spread, 0, cost.own)


@pytest.mark.parametrize(
    ("coded", "line"),
    [
        (CODED, "141mbit | 140mbit | 1.00"),  # linear interpolation
        (Cost(8e6 - 1, 0.1), "over 200mbit | any | "),
        (Cost(1e6, 100.0), "under 100mbit | 561kbit | "),
    ],
)
def test_report_derives_the_break_even_rate_from_measured_times(coded, line):
    rows = [
        row(codec, rate, cost) for rate in (2 * 10**8, 10**8, 0) for codec, cost in ((DENSE, PLAIN), ("onebit", coded))
    ]
    parts = {"8 hosts, 40gbit": Part(rows=rows)}
    assert f"| onebit | {line} |" in text(Report(parts), {})
