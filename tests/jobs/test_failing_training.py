"""Training keeps its last step if the user's all-reduce hangs or raises, even if other ranks are stuck in it."""

import os
import subprocess
import sys

import pytest

from hpcdist.checkpoint import committed, inspect, read

CODE = """
import os
import numpy as np

STEPS = [0]

class Model:
    parameters = {"w": np.zeros(4)}

    def loss_and_gradients(self, weights, x, y):
        STEPS[0] = np.round(-weights["w"][0] * 64) + 1
        return 1.0, {"w": np.array([1.0, *x.mean(0)])}

def data():
    return [(x, x.sum()) for x in np.random.default_rng(0).normal(size=(600, 3))]

def allreduce(comm, buffer):
    if STEPS[0] == int(os.environ["STEP"]) and str(comm.rank) in os.environ["RANKS"]:
        if os.environ["HPCDIST_TIMEOUT"] == "2":
            comm.recv(source=comm.rank)
        raise KeyError("a mistake")
    buffer[...] = sum(comm.allgather(buffer))
"""
TRAIN = (
    "train --model own.py:Model --data own.py:data --algorithm explicit:own.py:allreduce --steps 14 --batch 24 "
    "--optimizer sgd --learning-rate 0.015625 --weight-decay 0 --warmup 0 --lr-schedule constant --resume auto --out"
)


def train(folder, out, ranks, step=-1, failing="", timeout="60"):
    launch = [sys.executable, "-m", "hpcdist", "run", "-n", str(ranks), "--", sys.executable, "-m", "hpcdist"]
    environment = os.environ | {"STEP": str(step), "RANKS": failing, "HPCDIST_TIMEOUT": timeout}
    environment.pop("HPCDIST_TIMEOUT_ACTION", None)
    return subprocess.run(
        [*launch, *TRAIN.split(), out], cwd=folder, env=environment, capture_output=True, text=True, check=False
    )


def result(out):
    rows = [line.split(",")[:3] for line in (out / "log.csv").read_text().splitlines()]
    return rows, read(inspect(committed(out / "checkpoints")[-1]))["parameters/w"].tolist()


@pytest.mark.parametrize(("ranks", "step", "failing"), [(3, 7, "012"), (3, 13, "2"), (2, 11, "0"), (1, 7, "0")])
def test_the_step_before_a_failed_all_reduce_is_saved(tmp_path, ranks, step, failing):
    (tmp_path / "own.py").write_text(CODE)
    failed = train(tmp_path, "failed", ranks, step, failing)
    assert failed.returncode == 1, failed.stderr
    assert f"step {step - 1} is saved for --resume auto" in " ".join(failed.stderr.split())
    assert "KeyError" in failed.stderr
    assert inspect(committed(tmp_path / "failed/checkpoints")[-1]).step == step - 1
    assert train(tmp_path, "failed", ranks).returncode == train(tmp_path, "whole", ranks).returncode == 0
    assert result(tmp_path / "failed") == result(tmp_path / "whole")


def test_the_step_before_a_deadlock_is_saved(tmp_path):
    (tmp_path / "own.py").write_text(CODE)
    hung = train(tmp_path, "hung", 2, 7, "1", timeout="2")
    assert hung.returncode == 70, hung.stderr
    assert all(words in hung.stderr for words in ("own.py:20", "step 6 is saved for --resume auto")), hung.stderr
    assert train(tmp_path, "hung", 2).returncode == train(tmp_path, "whole", 2).returncode == 0
    assert result(tmp_path / "hung") == result(tmp_path / "whole")


LOOP = """
import numpy as np
from mpi4py import MPI
import hpcdist

def allreduce(comm, buffer):
    comm.Allreduce(MPI.IN_PLACE, buffer)
    if buffer[0] > 50 and comm.rank == 1:
        comm.Recv(buffer, 0)

allreduce.overlaps = True

if __name__ == "__main__":
    from hpcdist.collectives.run.explicit import function as explicit_code
    explicit_code._why_no_overlap = lambda *_: {obstacle!r}
    weights = [np.zeros(3), np.zeros(4)]
    name = "explicit:loop.py:allreduce"
    optimizer = hpcdist.DistributedOptimizer(MPI.COMM_WORLD, weights, "sgd", 1.0, algorithm=name, bucket_bytes=1)
    optimizer.step([np.full(3, 100.0), np.ones(4)])
"""


@pytest.mark.parametrize("obstacle", ["", "no thread"])
def test_a_deadlock_ends_an_own_loop(tmp_path, obstacle):
    (tmp_path / "loop.py").write_text(LOOP.format(obstacle=obstacle))
    command = [sys.executable, "-m", "hpcdist", "run", "-n", "2", "--", sys.executable, "loop.py"]
    environment = os.environ | {"HPCDIST_TIMEOUT": "2"}
    environment.pop("HPCDIST_TIMEOUT_ACTION", None)
    hung = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert hung.returncode == 70, hung.stderr
    assert "loop.py:9" in hung.stderr.partition("deadlock: no MPI call")[2], hung.stderr


def test_a_function_that_becomes_wrong_during_training_fails_the_run(tmp_path):
    (tmp_path / "own.py").write_text(CODE + "    buffer *= 1 + (STEPS[0] > 9)\n")
    failed = train(tmp_path, "failed", 2)
    assert failed.returncode == 1, failed.stderr
    assert "wrong after training" in " ".join(failed.stderr.split())
    assert not (tmp_path / "failed/summary.json").exists()
