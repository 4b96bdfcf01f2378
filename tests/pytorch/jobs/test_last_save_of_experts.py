"""A `torch.save` of sharded experts after their last call."""

import subprocess
import sys

import pytest

pytest.importorskip("torch")

SCRIPT = """
import sys, time, torch
from mpi4py import MPI
from hpcdist.adapters.torch_experts import ShardedExperts

rank = MPI.COMM_WORLD.rank
layer = ShardedExperts(torch.nn.Linear(4, 4) for _ in range(2))
layer(torch.randn(8, 4), torch.arange(8)[:, None] % 2, torch.ones(8, 1))
time.sleep(rank)
if rank < int(sys.argv[1]):
    torch.save(layer.state_dict(), "same.pt" if "same" in sys.argv else f"{rank}.pt")
if "finalize" in sys.argv:
    MPI.Finalize()
"""


@pytest.mark.parametrize("ending", ["exit", pytest.param("finalize", marks=pytest.mark.soak)])
@pytest.mark.parametrize("savers", [1, 2])
def test_the_job_fails_unless_each_rank_has_saved_its_experts(tmp_path, savers, ending):
    command = [
        sys.executable,
        "-m",
        "hpcdist",
        "run",
        "-n",
        "2",
        "--",
        sys.executable,
        "-c",
        SCRIPT,
        str(savers),
        ending,
    ]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == (savers == 1), done.stderr
    assert ("but rank 1 has saved none. Save with hpcdist.Run" in done.stderr) == (savers == 1)


def test_the_job_fails_if_the_ranks_have_saved_to_one_file(tmp_path):
    command = [sys.executable, "-m", "hpcdist", "run", "-n", "2", "--", sys.executable, "-c", SCRIPT, "2", "same"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 1, done.stderr
    assert "have both saved a state_dict() to" in done.stderr
