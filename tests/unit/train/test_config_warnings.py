"""Settings that have no effect produce a warning with their values; ordinary settings produce none."""

from dataclasses import asdict, replace

import pytest

from hpcdist.train.settings.config import Config
from hpcdist.train.settings.config_warnings import learning_rate_jump_warnings, setting_warnings

USUAL = Config(warmup=4, batch=32)

ODD = {
    "warm-up": (
        {"warmup": 40},
        "--warmup 40 covers the whole run of 5 steps: the learning rate ends at 0.0125 (peak 0.1), "
        "and --lr-schedule cosine never applies",
    ),
    "policy": ({"warmup": 5, "policy": "steps"}, "--lr-schedule steps never applies"),
    "batch": ({"batch": 4000}, "--batch 4000 exceeds the training set of 320 samples: each step uses all 320"),
    "scaled LARS": ({"optimizer": "lars", "reference_batch": 8}, "multiplies the learning rate by 4, which is"),
    "servers": ({"servers": 2}, "--servers 2 has no effect without --preset"),
    "schedule": ({"schedule": "gpipe"}, "--schedule gpipe has no effect without --pp"),
    "experts": ({"experts": 4}, "--experts and --top-k have no effect without --model moe"),
    "dp": ({"dp": 3}, "--dp 3 has no effect without --pp or --ep"),
    "selection": (
        {"selection": "t.json", "algorithm": "ring"},
        "--selection t.json has no effect, because --algorithm ring is set",
    ),
}


@pytest.mark.parametrize(("settings", "said"), ODD.values(), ids=ODD)
def test_ineffective_setting_produces_a_warning(settings, said):
    (note,) = setting_warnings(replace(USUAL, **settings), 5, 320)
    assert said in note


def test_segment_size_without_messages_produces_a_warning():
    (note,) = setting_warnings(replace(USUAL, segment="1KiB"), 100, 320, messages=False)
    assert "--segment 1KiB has no effect" in note
    assert not [*setting_warnings(replace(USUAL, segment="1KiB"), 100, 320)]


def test_noise_scale_schedule_on_one_rank_produces_a_warning():
    (note,) = setting_warnings(replace(USUAL, policy="noise-scale"), 100, 320, ranks=1)
    assert "--lr-schedule noise-scale has no effect on one rank" in note
    (note,) = setting_warnings(replace(USUAL, policy="noise-scale"), 100, 320)
    assert "more memory" in note


def test_ordinary_settings_produce_no_warning():
    assert not [*setting_warnings(USUAL, 100, 320)]
    assert not [*setting_warnings(replace(USUAL, selection="t.json"), 100, 320)]
    assert not [*setting_warnings(replace(USUAL, checkpoint_compression="gzip"), 100, 320)]
    assert not [*setting_warnings(replace(USUAL, warmup=99), 100, 320)]


def test_learning_rate_jump_on_resume_produces_a_warning():
    stored = asdict(replace(USUAL, epochs=2))
    (note,) = learning_rate_jump_warnings(replace(USUAL, epochs=20), stored, 18, 18 * 32, 320)
    assert "the learning rate of step 19 is " in note
    assert "--epochs (2 -> 20)" in note
    assert not [*learning_rate_jump_warnings(replace(USUAL, epochs=2), stored, 18, 18 * 32, 320)]
    assert not [*learning_rate_jump_warnings(replace(USUAL, epochs=20), stored, 20, 20 * 32, 320)]  # run had finished


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"policy": "grow-batch"}, "from 16 to at most 256 samples; --accumulate 16 bounds it by 16"),
        ({"policy": "seesaw", "largest_batch": 100, "accumulate": 2}, "from 8 to at most 16 samples; --accumulate 4 "),
        ({"policy": "noise-scale"}, "from 16 to at most 256 samples"),
        ({"policy": "seesaw", "reproducible": True}, "from 4 to at most 64 samples; --micro-batches 128 "),
    ],
)
def test_a_growing_batch_warns_of_its_largest_pass(settings, said):
    (note,) = setting_warnings(replace(USUAL, **settings), 100, 3200)
    assert "more memory" in note
    assert said in note
