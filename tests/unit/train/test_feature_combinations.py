"""The matrix in docs/feature-combinations.md agrees with `Config`, whose errors name both conflicting settings."""

from itertools import combinations, product
from pathlib import Path

import pytest

from hpcdist.train.config import Config, ConfigError

PAGE = Path(__file__).parents[3] / "docs" / "feature-combinations.md"
SURVIVE = "`--survive`"  # a launcher option, which `Config` does not see
# The variants of each feature. A cell says "partly" if `Config` accepts only some pairs of variants.
FEATURES = {
    "`--shard-optimizer`": [{"split": True}],
    "`--codec`": [{"codec": "topk:0.01"}, {"codec": "qsgd"}, {"codec": "dgc"}],
    "`--pp`, `--ep`": [{"pp": 2}, {"ep": 2, "model": "moe"}],
    "`--model moe`": [{"model": "moe"}],
    "`--shadow`": [{"shadow": True}],
    "`--preset`": [{"preset": "server"}, {"preset": "diloco"}],
    "`--device cuda`": [{"device": "cuda"}],
    "half precision": [{"precision": "float16"}, {"precision": "bfloat16"}],
}


@pytest.fixture(scope="module")
def matrix():
    """Return the page's matrix as {(row, column): text}."""
    section = PAGE.read_text().partition("## Compatibility matrix")[2].partition("\n## ")[0]
    lines = [line for line in section.splitlines() if line.startswith("|")]
    header, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines)
    return {(row[0], column): cell for row in rows for column, cell in zip(header[1:], row[1:], strict=True)}


def accepted(settings):
    try:
        Config(**settings)
    except ConfigError:
        return False
    return True


def test_matrix_is_complete_and_symmetric(matrix):
    assert set(matrix) == set(product([*FEATURES, SURVIVE], repeat=2))
    assert matrix == {(column, row): cell for (row, column), cell in matrix.items()}


@pytest.mark.parametrize("feature", FEATURES)
def test_each_feature_is_accepted_alone(feature):
    assert all(map(accepted, FEATURES[feature]))


@pytest.mark.parametrize(("row", "column"), list(combinations(FEATURES, 2)))
def test_cell_agrees_with_config(matrix, row, column):
    verdicts = [accepted(first | second) for first, second in product(FEATURES[row], FEATURES[column])]
    assert matrix[row, column] == ("yes" if all(verdicts) else "partly" if any(verdicts) else "no")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"codec": "qsgd", "split": True}, "--codec qsgd cannot be combined with --shard-optimizer:"),
        ({"split": True, "algorithm": "tree"}, "--shard-optimizer cannot be combined with --algorithm tree: use one"),
        ({"shadow": True, "algorithm": "hierarchical"}, "--shadow cannot be combined with --algorithm hierarchical:"),
        ({"shadow": True, "checkpoint_mtbf": 24.0}, "--shadow cannot be combined with --checkpoint-mtbf 24.0:"),
        ({"device": "cuda", "pp": 2}, "--device cuda cannot be combined with --pp 2:"),
        ({"device": "cuda", "precision": "bfloat16"}, "--precision bfloat16 cannot be combined with --device cuda:"),
        ({"policy": "noise-scale", "model": "moe"}, "--lr-schedule noise-scale cannot be combined with --model moe:"),
        ({"preset": "ssp", "clip": 1.0, "pp": 2}, "--preset ssp cannot be combined with --pp 2 or --clip 1.0:"),
        ({"preset": "ssp", "optimizer": "lars"}, "--preset ssp cannot be combined with --optimizer lars:"),
        (
            {"checkpoint_budget": 0.1, "checkpoint_every": 5},
            "--checkpoint-budget 0.1 cannot be combined with --checkpoint-every 5:",
        ),
        (
            {"checkpoint_compression": "gzip", "checkpoint_layout": "collective"},
            "--checkpoint-compression gzip cannot be combined with --checkpoint-layout collective:",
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
