"""A sample of `--data FILE.py:FUNCTION` has the same value in every batch, also if only some samples are random."""

import numpy as np
import pytest

from hpcdist.data import from_code
from hpcdist.data.from_code import FEWEST_UNSEEDED, CodeDataset

SOURCE = """
import random
import numpy as np

class Samples:
    def __len__(self):
        return 100

    def __getitem__(self, index):
        return np.full(2, index + ({draw} if index % 40 == 30 else 0.0)), 0

def make():
    return Samples(), Samples()

def collate(samples):
    return np.array([x for x, _ in samples]) + np.random.rand(), np.zeros(len(samples), int)
"""


def data_set(tmp_path, draw, collate=False):
    file = tmp_path / "data.py"
    file.write_text(SOURCE.format(draw=draw))
    return CodeDataset(f"{file}:make", 7, f"{file}:collate" if collate else "")


@pytest.mark.parametrize("draw", ["0.5", "random.random()", "np.random.rand()", "np.random.normal()"])
@pytest.mark.parametrize("batch", [FEWEST_UNSEEDED, FEWEST_UNSEEDED + 1, 25, 100])
def test_a_sample_does_not_depend_on_its_batch(tmp_path, draw, batch):
    data = data_set(tmp_path, draw)
    alone = np.concatenate([data.read("train", np.array([index]), 3)[0] for index in range(100)])
    together = [data.read("train", np.arange(start, min(100, start + batch)), 3)[0] for start in range(0, 100, batch)]
    assert np.array_equal(np.concatenate(together), alone)


def test_a_random_collate_function_does_not_depend_on_earlier_batches(tmp_path):
    data = data_set(tmp_path, "random.random()", collate=True)
    first, _ = data.read("train", np.arange(20))
    data.read("train", np.arange(100))
    assert np.array_equal(data.read("train", np.arange(20))[0], first)


def test_samples_that_draw_nothing_are_not_seeded_one_by_one(tmp_path, monkeypatch):
    data = data_set(tmp_path, "0.5")
    keys = []
    monkeypatch.setattr(from_code, "seed_generators", lambda *key: keys.append(key))
    data.read("train", np.arange(100))
    assert len(keys) == 2
