"""A lasting error in reading data saves the run, which then resumes bit for bit."""

import errno

import pytest
from mpi4py import MPI
from support.training import own_code, train

from hpcdist.data import prefetch
from hpcdist.data.chunks import ScatteredRows
from hpcdist.errors import AgreedError
from hpcdist.train.step import accuracy

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
NORMALISED = """
from torch import nn

def model():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10), nn.BatchNorm1d(10))
"""


def fail_and_resume(shared, monkeypatch, split, settings):
    settings = {"data": "digits", "model": "softmax", "batch": 128, "epochs": 2, "warmup": 2} | settings
    monkeypatch.setattr(prefetch, "SMALL", 0)
    monkeypatch.setattr(accuracy, "KEPT_BYTES", 0)
    take = ScatteredRows.take
    reads = []

    def failing(reader, rows):
        array = reader.array
        reads.append(array.name)
        is_training = reads.count("/train/x") > 13  # the checks at the start read some batches
        if is_training and array.name == f"/{split}/x" and COMM.rank == COMM.size - 1:
            raise OSError(errno.EIO, "file read failed")
        return take(reader, rows)

    with monkeypatch.context() as patch:
        patch.setattr(ScatteredRows, "take", failing)
        with pytest.raises(AgreedError, match=r"samples of .* cannot be read: \[Errno 5\].* is saved"):
            train(shared / "run", **settings)
    return train(shared / "run", resume="auto", **settings), train(shared / "whole", **settings)


@pytest.mark.long
@pytest.mark.parametrize("split", ["train", "test"])
@pytest.mark.parametrize("settings", [{}, {"codec": "topk", "accumulate": 2}], ids=str)
def test_the_resumed_run_equals_an_undisturbed_one(shared, monkeypatch, split, settings):
    resumed, whole = fail_and_resume(shared, monkeypatch, split, settings)
    assert resumed == whole


@pytest.mark.soak
@pytest.mark.parametrize("accumulate", [1, 2, 3])
def test_the_failed_step_leaves_no_trace_in_buffers(shared, monkeypatch, accumulate):
    pytest.importorskip("torch")
    model = own_code(shared, NORMALISED)(model="model")["model"]
    resumed, whole = fail_and_resume(shared, monkeypatch, "train", {"model": model, "accumulate": accumulate})
    assert resumed == whole


@pytest.mark.soak
@pytest.mark.ranks(2)  # a second worker could finish the run
def test_an_asynchronous_run_is_saved(shared, monkeypatch):
    fail_and_resume(shared, monkeypatch, "train", {"preset": "local-sgd", "rules": "steps=2"})
