"""The two example programs with their own loops, under Slurm: they learn, and resume bit for bit after a kill."""

import re
import subprocess
from pathlib import Path

import pytest
from support.pages import HPCDIST, ROOT
from support.waiting import eventually

from hpcdist.checkpoint import committed, inspect, read

SCRIPTS = ROOT / "jobscripts"
FASHION = Path("/usr/share/datasets/fashion-mnist")
THREE_RANKS = ["--nodes=3"]

pytestmark = [pytest.mark.soak, pytest.mark.limit(1200)]


@pytest.mark.skipif(not FASHION.exists(), reason="needs Debian's dataset-fashion-mnist")
@pytest.mark.parametrize("algorithm", ["ring", "halving_doubling", "binary_blocks"])
@pytest.mark.parametrize("name", ["sgd_explicit.py", "sgd_optimizer.py"])
def test_an_example_learns_fashion_mnist_and_resumes_after_a_kill(slurm, tmp_path, name, algorithm):
    data = tmp_path / "data" / "fashion.h5"
    data.parent.mkdir()
    subprocess.run([HPCDIST, "data", "import", FASHION, "-o", data], check=True, capture_output=True)

    def submit(checkpoints):
        options = [data, "--algorithm", algorithm, "--epochs", "4", "--checkpoints", checkpoints]
        return slurm.submit(SCRIPTS / "job.sbatch", *THREE_RANKS, arguments=["python", SCRIPTS / name, *options])

    def result(job):
        assert slurm.wait_for(job, "COMPLETED", "FAILED", seconds=500) == "COMPLETED", slurm.story(job)
        output = (slurm.folder / f"job-{job}.out").read_text()
        accuracy, step = re.search(r"test accuracy (\S+) %, resumed from step (\d+)", output).groups()
        return float(accuracy), int(step)

    accuracy, _ = result(submit("whole"))
    assert accuracy >= 87
    job = submit("killed")
    eventually(lambda: committed(slurm.folder / "killed"), 300)
    slurm.clear()
    assert slurm.job_state(job) != "COMPLETED"
    resumed_accuracy, step = result(submit("killed"))
    whole, resumed = (inspect(committed(slurm.folder / folder)[-1]) for folder in ("whole", "killed"))
    assert 0 < step < resumed.step == whole.step
    assert resumed_accuracy == accuracy
    assert {key: values.tobytes() for key, values in read(resumed).items()} == {
        key: values.tobytes() for key, values in read(whole).items()
    }
