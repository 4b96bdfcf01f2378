"""Settings and data sets that would falsify a result are objected to, and their correct relatives are not."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from hpcdist.data.from_code import CodeDataset
from hpcdist.train.objections import objections
from hpcdist.train.settings.config import Config

CODE = """
from copy import deepcopy

import numpy as np

class Subset:
    def __init__(self, dataset, indices):
        self.dataset, self.indices = dataset, indices

    def __len__(self):
        return len(self.indices)

    def __getitem__(self, index):
        return self.dataset[self.indices[index]]

class Drawn(list):
    def __getitem__(self, index):
        return np.random.randn(3), 0

def data():
    rows = np.random.randn(20, 3)
    pairs = [(x, 0) for x in rows]
    drawn = Drawn(range(20))
    return {}
"""


def objections_to(splits=("train", "test"), is_regression=False, shape=(3,), **settings):
    data = SimpleNamespace(objections=(), sizes=splits, is_regression=is_regression)
    model = SimpleNamespace(objections=(), shapes={"w": shape, "b": ()})
    state = SimpleNamespace(config=Config(**settings), data=data, model=model, execution=SimpleNamespace(ranks=4))
    return " ".join(objections(state))


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"metric": "loss"}, "add --validation"),
        ({"metric": "m.py:errors", "minimize": True}, "add --validation"),
        ({"metric": "accuracy", "splits": ["validation"], "is_regression": True}, "use --metric loss"),
        ({"weight_decay": 0.1}, "leave the decay out, or give the weights the shape (n, 1)"),
        ({"optimizer": "lars"}, "choose another optimizer, or give the weights the shape (n, 1)"),
        ({"preset": "server", "rules": "rate=0.5"}, "rate=0.5 has no effect with sends=gradients"),
        ({"preset": "local-sgd", "rules": "grace=2"}, "grace=2 has no effect with quorum=1"),
        ({"preset": "local-sgd", "rules": "outer=nesterov"}, "add the rule momentum=0.8"),
        ({"preset": "diloco", "rules": "outer=sgd"}, "add the rule momentum=0"),
        ({"preset": "diloco", "rules": "outer=momentum", "codec": "topk"}, "add the rule momentum=0.8"),
        ({"preset": "fedavg", "rules": "round=2"}, "round=2 needs at most that many worker ranks, got 3"),
    ],
)
def test_a_setting_that_would_not_do_what_it_says_is_objected_to(settings, words):
    assert words in objections_to(**settings)


@pytest.mark.parametrize(
    "settings",
    [
        {"metric": "m.py:errors"},
        {"weight_decay": 0.0},
        {"optimizer": "lamb", "shape": (3, 1)},
        {"weight_decay": 0.1, "shape": (3, 1)},
        {"metric": "accuracy", "splits": ["validation"]},
        {"preset": "diloco", "rules": "outer=sgd,momentum=0"},
        {"preset": "local-sgd", "rules": "momentum=0.5,staleness=2"},
        {"preset": "fedavg", "rules": "round=3"},
    ],
)
def test_settings_that_apply_are_accepted(settings):
    assert not objections_to(**settings)


@pytest.mark.parametrize(
    ("parts", "words"),
    [
        ("rows, rows", "20 of the 20 samples of the test set are also in the train set"),
        ("pairs[:15], pairs[12:]", "3 of the 8 samples of the test set"),
        ("Subset(rows, range(15)), Subset(Subset(rows, range(10, 20)), [9, 4])", "1 of the 2 samples"),
        ("pairs[:15], pairs[15:], pairs[15:]", "of the test set are also in the validation set"),
        ("pairs[:15], pairs[15:]", None),
        ("Subset(rows, range(15)), Subset(rows, range(15, 20))", None),
        ("pairs, deepcopy(pairs)", None),
        ("drawn, drawn", None),
        ("[1, 2, 3], [1, 2]", None),
    ],
)
def test_sets_that_are_known_to_share_samples_are_objected_to(tmp_path: Path, parts, words):
    (tmp_path / "own.py").write_text(CODE.format(parts))
    found = CodeDataset(f"{tmp_path}/own.py:data", 0).objections
    assert [words in each for each in found] == ([True] if words else [])
