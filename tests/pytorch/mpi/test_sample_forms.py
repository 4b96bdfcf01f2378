"""Samples and data sets of the forms that PyTorch's DataLoader takes."""

import random
from collections import OrderedDict, namedtuple

import numpy as np
import pytest
import torch
from mpi4py import MPI
from support.train_folders import cache, shared
from support.training import losses, own_code, summary, train
from torch.utils._pytree import tree_flatten
from torch.utils.data import default_collate

from hpcdist.adapters.arrays import to_tensor
from hpcdist.data.collating import nested
from hpcdist.train import evaluate

__all__ = ["cache", "shared"]  # fixtures

pytestmark = pytest.mark.mpi

Pair = namedtuple("Pair", "left right")
LEAVES = [int, float, bool, str, np.float32, np.int16, torch.tensor, lambda n: np.full((2, 3), n * 1j)]
LEAVES += [lambda n: torch.full((2,), n, dtype=torch.bfloat16), lambda n: b"%d" % n]
CODE = """
import torch
from torch.utils.data import default_collate, get_worker_info

class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 30

    def __getitems__(self, indices):
        info = get_worker_info()
        assert info.dataset is self and info.id < info.num_workers == 2
        torch.ones(100_000).sum()
        return [{sample} for a, b, y in torch.randn(len(indices), 3, 5)]

def data():
    torch.ones(100_000).sum()  # starts OpenMP's threads before the fork
    return Samples(), Samples()

class Net(torch.nn.Linear):
    def forward(self, {arguments}):
        return super().forward({x})

def model():
    return Net(5, 5)

def loss(output, y):
    return (output - ({y})).square().mean()
"""
FORMS = [
    ("(a, b, 'name', y)", "a, b, names", "a + b * len(names[0])", "y"),
    ("({'a': a, 'b': b}, y)", "b, a", "a - b", "y"),
    ("(a, (b.sum(), y))", "a", "a", "y[0][:, None] + y[1]"),
    ("(a, {'y': y})", "a", "a", "y['y']"),
    ("((a, b), y)", "pair", "torch.stack(pair).sum(0)", "y"),
    ("{'a': {'b': b}, 'labels': y}", "a", "a['b']", "y"),
    # These would also run on flat batches, with other results.
    ("{'a': a, 'more': {'b': b}, 'labels': y}", "a, more=None", "a + more['b'] if more else a", "y"),
    ("{'a': a, 'name': 'text', 'labels': y}", "a, name=None", "a * len(name[0]) if name else a", "y"),
    ("((a, b), y)", "pair", "pair[0].mean(0) - pair[1].mean(0)", "y"),
]


def part(form, number, depth):
    if not depth or form.random() < 0.3:
        return form.choice(LEAVES)(number)
    left, right = (part(form, number + offset, depth - 1) for offset in range(2))
    return form.choice([(left, right), [left], Pair(left, right), {"a": left, 1: right}, OrderedDict(b=left)])


def test_generated_samples_are_stacked_as_by_default_collate():
    for seed in range(200):
        forms = [random.Random(seed) for _ in range(1 + seed % 3)]
        samples = [tuple(part(form, number, 3) for _ in range(3)) for number, form in enumerate(forms)]
        inputs, target = nested(samples)[0].parts(to_tensor)
        actual, structure = tree_flatten([*inputs, target])
        expected, expected_structure = tree_flatten(default_collate(samples))
        assert structure == expected_structure
        for ours, theirs in zip(actual, expected, strict=True):
            assert ours.dtype == theirs.dtype and ours.equal(theirs) if torch.is_tensor(theirs) else ours == theirs


@pytest.mark.parametrize(("sample", "arguments", "x", "y"), FORMS, ids=[form[0] for form in FORMS])
def test_workers_train_on_nested_samples_as_with_default_collate(shared, sample, arguments, x, y):
    own = own_code(shared, CODE.format(sample=sample, arguments=arguments, x=x, y=y))
    settings = own(model="model", data="data", loss="loss") | {"batch": 15, "epochs": 1, "data_workers": 2}
    expected = train(shared / "pytorch", **settings | own(collate="default_collate"))
    assert losses(train(shared / "stacked", **settings)) == losses(expected)


OPTIONAL_PART = """
import torch

def data():
    samples = [{"a": a, "more": {"b": b}, "labels": y} for a, b, y in torch.randn(30, 3, 5)]
    return samples[:20], samples[20:]

def ragged():
    return [each | {"more": {"b": torch.ones(1 + index // 9)}} for index, each in enumerate(data()[0])]

class Taking(torch.nn.Linear):
    def __init__(self):
        super().__init__(5, 5)

    def forward(self, a, more=None):
        return super().forward(a + more["b"] if more else a)

class Ignoring(Taking):
    def forward(self, a):
        return super().forward(a)
"""


def test_a_part_that_the_module_does_not_take_need_not_be_stackable(shared):
    assert train(shared, batch=6, **own_code(shared, OPTIONAL_PART)(model="Ignoring", data="ragged"))


@pytest.mark.parametrize("trained", ["Taking", "Ignoring"])
def test_a_stored_run_keeps_the_form_of_its_batches(shared, trained):
    own = own_code(shared, OPTIONAL_PART)
    train(shared, batch=6, **own(model=trained))
    MPI.COMM_WORLD.Barrier()
    _, text = evaluate._evaluate(shared, own()["data"], MPI.COMM_WORLD, model=own(model="Taking")["model"])
    assert f"test loss {summary(shared)['test_loss']:.4f}" in text
