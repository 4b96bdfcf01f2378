"""The job scripts of the first release still run under a real Slurm. GPUs are simulated."""

import json
import os

import pytest
from released import FIRST, check_out
from test_sweep_gpu import DONE, HERE, SIMULATED, SMALL, TESTS
from virtual_slurm import eventually

TRAIN = ["--model", "softmax", "--epochs", "1"]

pytestmark = [pytest.mark.soak, pytest.mark.limit(400)]


@pytest.mark.parametrize(
    ("name", "flags", "arguments", "result"),
    [
        ("train", ["--nodes=2"], TRAIN, "summary.json"),
        ("resume", ["--nodes=2"], TRAIN, "summary.json"),
        ("tune", ["--nodes=2"], SMALL, "selection.json"),
        ("sweep", [], SMALL, "selection.json"),
        ("sweep-gpu", HERE, SMALL, "selection.json"),
        ("train-gpu", HERE, TRAIN, "summary.json"),
    ],
)
def test_the_script_completes(slurm, tmp_path_factory, name, flags, arguments, result):
    script = check_out(FIRST, tmp_path_factory.mktemp("release")) / "jobscripts" / f"{name}.sbatch"
    env = {}
    if name.endswith("gpu"):
        (slurm.folder / "sitecustomize.py").write_text(SIMULATED)
        env = {"PYTHONPATH": os.pathsep.join(map(str, (slurm.folder, TESTS)))}
    job = slurm.submit(script, *flags, arguments=arguments, env=env)
    eventually(lambda: all(task["JobState"] in DONE for task in slurm.tasks(job)), 300)
    assert {task["JobState"] for task in slurm.tasks(job)} == {"COMPLETED"}, slurm.story(job)
    assert json.loads((slurm.folder / f"{name}-{job}" / result).read_text())
