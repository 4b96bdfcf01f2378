"""Under a launcher that leaves each process a world of size 1, every entry refuses that world."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import os
import numpy as np
import pytest
from mpi4py import MPI
import hpcdist
from hpcdist import explicit
from hpcdist.checkpoint import Store
from hpcdist.errors import LaunchError

x = np.ones(3)
ENTRIES = [
    lambda comm: hpcdist.allreduce(comm, x),
    lambda comm: hpcdist.allreduce(comm, 1),
    lambda comm: hpcdist.plan(comm, x).close(),
    lambda comm: explicit.allreduce(comm, x),
    lambda comm: explicit.ring_all_gather(comm, x),
    lambda comm: hpcdist.DistributedOptimizer(comm, [x.copy()], "sgd", 0.1).close(),
    lambda comm: hpcdist.DistributedSampler(comm, 8, 4),
    lambda comm: Store(comm, "out").close(),
    hpcdist.wrap,
    lambda comm: comm.Allreduce(MPI.IN_PLACE, x),
    lambda comm: comm.allreduce(1),
]
for comm in MPI.COMM_WORLD, MPI.COMM_WORLD.Dup(), MPI.COMM_WORLD.Split():
    for entry in ENTRIES:
        with pytest.raises(LaunchError, match="started 4 processes"):
            entry(comm)
assert not os.path.exists("out")
for entry in ENTRIES:
    entry(MPI.COMM_SELF)
with pytest.raises(LaunchError):
    hpcdist.allreduce(MPI.COMM_WORLD, x)
os.environ["HPCDIST_ALLOW_SINGLETON"] = "1"
for entry in ENTRIES:
    entry(MPI.COMM_WORLD)
"""


@pytest.mark.parametrize(
    "variables", [{"SLURM_STEP_NUM_TASKS": "4"}, {"TORCHELASTIC_RUN_ID": "none", "WORLD_SIZE": "4", "RANK": "0"}]
)
def test_every_entry_refuses_unless_the_program_means_to_work_alone(tmp_path, variables):
    command = [sys.executable, "-m", "hpcdist.dropin", "-c", PROGRAM]
    done = subprocess.run(command, env=os.environ | variables, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
