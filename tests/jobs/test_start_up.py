"""Importing hpcdist and running an all-reduce loads no heavy module that the call does not need."""

import json
import os
import subprocess
import sys

NOT_NEEDED = {
    *("click", "psutil", "numpy.ma", "torch", "numba", "llvmlite", "msgspec"),
    *("csv", "difflib", "gzip", "subprocess", "tomllib", "secrets", "shutil", "tempfile"),
    *("hpcdist.launch.launcher", "hpcdist.launch.supervisor", "hpcdist.util.parameters", "hpcdist.collectives.plan"),
}

SCRIPT = """
import json
import sys
from pathlib import Path

import numpy as np
from mpi4py import MPI

before = set(sys.modules)
import hpcdist

hpcdist.allreduce(MPI.COMM_WORLD, np.ones(1000, np.float32))
Path(sys.argv[1], f"{MPI.COMM_WORLD.rank}.json").write_text(json.dumps([*set(sys.modules) - before]))
"""

MAIN_JOB = """
import sys

import numpy as np
from mpi4py import MPI

import hpcdist

comm = MPI.COMM_WORLD
weights = {"w": np.ones((3, 2), np.float32)}
hpcdist.allreduce(comm, weights["w"], "avg", "binary_blocks")
sampler = hpcdist.DistributedSampler(comm, 40, 8)
optimizer = hpcdist.DistributedOptimizer(comm, weights, "momentum", 0.1, sampler=sampler)
run = hpcdist.Run(sys.argv[1], optimizer=optimizer)
for epoch in run.epochs(1):
    for _ in run.enumerate(sampler):
        optimizer.step({"w": np.ones((3, 2), np.float32)})
side_features = {f"hpcdist.{name}" for name in ("simulate", "models", "data", "graph", "train")}
sys.exit(" ".join(side_features & sys.modules.keys()) or 0)
"""


def test_the_main_job_loads_no_side_feature(tmp_path):
    launch = [sys.executable, "-m", "hpcdist", "run", "-n", "2", "--", sys.executable, "-c", MAIN_JOB, tmp_path / "run"]
    for _ in ("start", "resume"):
        done = subprocess.run(launch, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr


def test_the_first_allreduce_loads_no_heavy_module(tmp_path):
    launch = [sys.executable, "-m", "hpcdist", "run", "-n", "2", "--", sys.executable, "-c", SCRIPT, tmp_path]
    chosen = ("HPCDIST_INTERFACE", "HPCDIST_SELECTION")  # each needs more modules
    environment = {name: value for name, value in os.environ.items() if name not in chosen}
    done = subprocess.run(launch, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    for rank in range(2):
        loaded = set(json.loads((tmp_path / f"{rank}.json").read_text()))
        assert "hpcdist.collectives.call.calls" in loaded
        assert sorted(loaded & NOT_NEEDED) == []
