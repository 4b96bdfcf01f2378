"""The default interval of partner copies follows the codec."""

import pytest

from hpcdist.train.resuming import survey

FALLBACKS = {"checkpoint_every": 500, "partner_every": 10}


@pytest.mark.parametrize(
    ("given", "stored", "expected"),
    [
        ({}, None, 10),
        ({"codec": "float16"}, None, 20),
        ({"codec": "dgc"}, None, 0),
        ({"codec": "dgc:0.01", "checkpoint_every": 5000}, None, 500),
        ({"codec": "dgc", "partner_every": 7}, None, 7),
        ({"codec": "dgc"}, {"codec": "dgc", **FALLBACKS}, 10),
        ({}, {"codec": "dgc", "checkpoint_every": 500, "partner_every": 0}, 0),
    ],
)
def test_the_interval(given, stored, expected, monkeypatch):
    monkeypatch.setattr(survey, "_read_settings", lambda _: stored)
    assert (survey.missing_settings(FALLBACKS, {"resume": "auto", **given}) | given)["partner_every"] == expected
