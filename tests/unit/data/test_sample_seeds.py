"""A sample of `--data FILE.py:FUNCTION` has the same value in every batch, also if only some samples are random."""

import numpy as np
import pytest

from hpcdist.data import from_code
from hpcdist.data.from_code import CodeDataset

SOURCE = """
import random
import numpy as np

def restoring():
    state = random.getstate()
    value = random.random()
    random.setstate(state)
    return value

class Samples:
    def __len__(self):
        return 100

    def __getitem__(self, index):
        return np.full(2, index + ({draw} if index % 40 == 30 else 0.0)), 0

def make():
    return Samples(), Samples()

def listed():
    return [(np.full(2, index), 0) for index in range(100)], [(np.ones(2), 0)]

def collate(samples):
    return np.array([x for x, _ in samples]) + np.random.rand(), np.zeros(len(samples), int)
"""


def data_set(tmp_path, draw, collate=False, function="make"):
    file = tmp_path / "data.py"
    file.write_text(SOURCE.format(draw=draw))
    return CodeDataset(f"{file}:{function}", 7, f"{file}:collate" if collate else "")


@pytest.mark.parametrize("draw", ["0.5", "random.random()", "np.random.rand()", "np.random.normal()", "restoring()"])
@pytest.mark.parametrize("batch", [2, 25, 100])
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


def test_the_samples_of_a_list_are_not_seeded_one_by_one(tmp_path, monkeypatch):
    data = data_set(tmp_path, "0.5", function="listed")
    keys = []
    monkeypatch.setattr(from_code, "seed_generators", lambda *key: keys.append(key))
    assert data.read("train", np.arange(100))[0][:, 0].tolist() == [*range(100)]
    assert keys == [(7, b"train", 0, 99)]


TORCH_SOURCE = """
import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset

class Forking(TensorDataset):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        with torch.random.fork_rng(devices=[]):
            return x + torch.rand(2), y

def make():
    tensors = torch.arange(40.0).reshape(20, 2), torch.arange(20) % 2
    return Subset(ConcatDataset([TensorDataset(*tensors), {kind}(*tensors)]), range(10, 40)), TensorDataset(*tensors)
"""


@pytest.mark.parametrize(("kind", "seeded"), [("TensorDataset", 1), ("Forking", 30)])
def test_only_the_containers_of_pytorch_itself_need_no_seeds(tmp_path, monkeypatch, kind, seeded):
    pytest.importorskip("torch")
    file = tmp_path / "data.py"
    file.write_text(TORCH_SOURCE.format(kind=kind))
    data = CodeDataset(f"{file}:make", 7)
    alone = np.concatenate([data.read("train", np.array([index]))[0] for index in range(30)])
    assert np.array_equal(data.read("train", np.arange(30))[0], alone)
    keys = []
    monkeypatch.setattr(from_code, "seed_generators", lambda *key: keys.append(key))
    data.read("train", np.arange(30))
    assert len(keys) == seeded
