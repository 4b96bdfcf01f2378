"""A user's PyTorch CNN with BatchNorm learns Fashion-MNIST with each training technique of `hpcdist train`."""

import json
import subprocess
import sys
import time
from pathlib import Path

import pytest
from support.crash.job import log

from hpcdist.checkpoint import committed, inspect, read
from hpcdist.faults.injection.injector import ranks_of

DATA = Path("/usr/share/datasets/fashion-mnist")
HPCDIST = [sys.executable, "-m", "hpcdist"]
CODE = """
from torch import nn

def block(inputs, outputs):
    return [nn.Conv2d(inputs, outputs, 3, padding=1), nn.BatchNorm2d(outputs), nn.ReLU(), nn.MaxPool2d(2)]

def model():
    images = [nn.Flatten(), nn.Unflatten(1, (1, 28, 28))]
    head = [nn.Flatten(), nn.Linear(32 * 7 * 7, 128), nn.ReLU(), nn.Dropout(0.25), nn.Linear(128, 10)]
    return nn.Sequential(*images, *block(1, 16), *block(16, 32), *head)
"""
TECHNIQUES = [
    "--optimizer lars",
    "--precision bfloat16",
    "--codec dgc",
    "--shard-optimizer",
    "--preset diloco",
]

pytestmark = [
    pytest.mark.soak,
    pytest.mark.limit(2400),
    pytest.mark.skipif(not DATA.exists(), reason="needs Debian's dataset-fashion-mnist"),
]


def start(folder, options, *launcher, ranks=2):
    (folder / "cnn.py").write_text(CODE)
    train = [*HPCDIST, "train", "--data", DATA, "--model", "cnn.py:model", "--batch", "128", "--out", folder / "run"]
    return subprocess.Popen([*HPCDIST, "run", "-n", str(ranks), *launcher, "--", *train, *options.split()], cwd=folder)


def summary(job, folder):
    assert job.wait() == 0
    return json.loads((folder / "run" / "summary.json").read_text())


def test_five_epochs_reach_91_percent(tmp_path):
    assert summary(start(tmp_path, "--epochs 5"), tmp_path)["test_accuracy"] >= 0.91


@pytest.mark.parametrize("technique", TECHNIQUES)
def test_one_epoch_reaches_85_percent(tmp_path, technique):
    assert summary(start(tmp_path, f"--epochs 1 {technique}"), tmp_path)["test_accuracy"] >= 0.85


@pytest.mark.parametrize(("options", "ranks"), [("--pp 2", 2), ("--pp 2 --shard-optimizer", 4)])
def test_a_pipeline_reaches_85_percent_in_two_epochs(tmp_path, options, ranks):
    assert summary(start(tmp_path, f"--epochs 2 {options}", ranks=ranks), tmp_path)["test_accuracy"] >= 0.85


def test_one_epoch_reaches_85_percent_although_a_rank_is_killed(tmp_path):
    job = start(tmp_path, "--epochs 1", "--survive")
    while len(log(tmp_path / "run")) < 200:
        assert job.poll() is None
        time.sleep(0.01)
    ranks_of(job.pid)[0].kill()
    found = summary(job, tmp_path)
    assert found["execution"]["ranks"] == 1
    assert found["test_accuracy"] >= 0.85


def test_reproducible_training_has_one_state_on_any_number_of_ranks_and_across_a_resume(tmp_path):
    options, states = "--epochs 1 --reproducible --clip 1", set()
    for number, ranks in enumerate((1, 2, 3, 5, 4)):
        (folder := tmp_path / str(number)).mkdir()
        job = start(folder, options, ranks=ranks)
        if ranks == 4:
            while len(log(folder / "run")) < 200:
                assert job.poll() is None
                time.sleep(0.01)
            job.terminate()
            job.wait()
            job = start(folder, f"{options} --resume auto", ranks=3)
        found = summary(job, folder)
        assert found["test_accuracy"] >= 0.85
        assert bool(found["resumed_from"]) == (ranks == 4)
        arrays = read(inspect(committed(folder / "run" / "checkpoints")[-1]))
        states.add(tuple((name, each.tobytes()) for name, each in sorted(arrays.items())))
    assert len(states) == 1
