"""The table in docs/training.md is that of `Config`, whose errors name both conflicting settings."""

from pathlib import Path

import pytest

from hpcdist.train.settings.combinations import EXCLUSIONS
from hpcdist.train.settings.config import Config, ConfigError, flag

PAGE = Path(__file__).parents[3] / "docs" / "training.md"


def shown(feature):
    values = f" ({feature.values})" if feature.values else ""
    return f"`{flag(feature.setting)}`{values}"


def test_page_has_the_generated_table():
    rows = [f"| {shown(feature)} | {', '.join(map(shown, others))} |" for feature, others, _ in EXCLUSIONS]
    table = "\n".join(["| Setting | Cannot be combined with |", "|---|---|", *rows])
    assert f"\n{table}\n\n" in PAGE.read_text(), f"replace the table in {PAGE.name} with:\n{table}"


@pytest.mark.parametrize(
    "settings",
    [
        {"split": True, "pp": 2},
        {"split": True, "ep": 2, "model": "moe"},
        {"codec": "dgc", "pp": 2},
        {"device": "cuda", "pp": 2},
        {"device": "cuda", "precision": "bfloat16"},
        {"preset": "diloco", "clip": 1.0, "precision": "bfloat16", "codec": "topk:0.01"},
    ],
    ids=str,
)
def test_combination_is_accepted(settings):
    assert settings.items() <= vars(Config(**settings)).items()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"codec": "qsgd", "split": True}, "--codec qsgd cannot be combined with --shard-optimizer:"),
        ({"split": True, "algorithm": "pipelined"}, "--algorithm pipelined cannot be combined with --shard-optimizer:"),
        ({"shadow": True, "algorithm": "hierarchical"}, "--algorithm hierarchical cannot be combined with --shadow:"),
        ({"shadow": True, "checkpoint_mtbf": 24.0}, "--shadow cannot be combined with --checkpoint-mtbf 24.0:"),
        ({"policy": "noise-scale", "model": "moe"}, "--lr-schedule noise-scale cannot be combined with --model moe:"),
        ({"preset": "ssp", "split": True, "pp": 2}, "--preset ssp cannot be combined with --pp 2 or --shard-opt"),
        ({"preset": "ssp", "optimizer": "lars"}, "--preset ssp cannot be combined with --optimizer lars:"),
        (
            {"checkpoint_budget": 0.1, "checkpoint_every": 5},
            "--checkpoint-budget 0.1 cannot be combined with --checkpoint-every 5:",
        ),
        (
            {"checkpoint_compression": "gzip", "checkpoint_layout": "collective"},
            "--checkpoint-compression gzip cannot be combined with --checkpoint-layout collective:",
        ),
        (
            {"ep": 2, "model": "mine.py:model"},
            "--ep 2 requires --model moe (in a loop of your own, use hpcdist.adapters.torch_experts.ShardedExperts)",
        ),
        ({"ep": 2}, "--ep 2 requires --model moe, got --model mlp"),
        ({"loss_scale": 8.0}, "--loss-scale 8.0 requires --precision float16 or bfloat16, got --precision float32"),
        ({"rules": "steps=5"}, "--rules steps=5 requires --preset"),
    ],
    ids=str,
)
def test_error_names_both_settings(settings, message):
    with pytest.raises(ConfigError) as raised:
        Config(**settings)
    assert str(raised.value).startswith(message)
