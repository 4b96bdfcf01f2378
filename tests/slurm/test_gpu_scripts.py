"""Tests that submit the GPU job scripts to a real Slurm, with CuPy on the CUDA emulation instead of GPUs."""

import json
import os
from pathlib import Path

import pytest
from cuda_emulation import aware_library
from virtual_slurm import NAME, Slurm, hpcdist
from waiting import eventually

SCRIPTS = Path(__file__).parents[2] / "jobscripts"
CUPY_VENV = os.environ.get("HPCDIST_CUPY_VENV", "")
DONE = ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL")
SMALL = ["--algorithms", "ring", "--min-bytes", "4KiB", "--max-bytes", "16KiB", "--time-limit", "0.01"]
TRAIN = ["--model", "softmax", "--epochs", "1"]
SRUN = "srun -K --mpi=pmix --cpu-bind=cores"

soak = pytest.mark.soak
needs_emulation = pytest.mark.skipif(not CUPY_VENV, reason="`make test-slurm` provides the CUDA emulation")
pytestmark = [needs_emulation, pytest.mark.limit(900)]


def flags_for(gpus, nodes=2):
    return [f"--nodes={nodes}", f"--gpus-per-node={gpus}", f"--ntasks-per-node={gpus}", "--cpus-per-task=1"]


def emulated(slurm, gpus):
    """Return the variables for a job on `gpus` emulated GPUs per node."""
    return {"HPCDIST_VENV": CUPY_VENV, "EMULATED_GPUS": str(gpus), "XDG_CACHE_HOME": str(slurm.folder / "cache")}


def completed(slurm, job):
    eventually(lambda: all(task["JobState"] in DONE for task in slurm.tasks(job)), 800)
    assert {task["JobState"] for task in slurm.tasks(job)} == {"COMPLETED"}, slurm.story(job)
    return job


@pytest.fixture
def cluster(request, gpus, tmp_path):
    """Yield a Slurm cluster whose hosts have `gpus` GPUs."""
    if gpus == 2:
        yield request.getfixturevalue("slurm")
        return
    hpcdist("up", "--hosts", "2", "--rate", "1gbit", "--slurm", "--gpus", str(gpus), name=f"{NAME}g")
    yield Slurm(f"{NAME}g", tmp_path)
    hpcdist("down", name=f"{NAME}g")


@soak
@pytest.mark.parametrize(("gpus", "launch"), [(2, SRUN), (2, "mpirun"), (4, SRUN)])
def test_gpu_sweep_covers_every_available_path_and_merges_one_report(cluster, gpus, launch):
    env = {"LAUNCH": launch, "NICS": "card0 card1", **emulated(cluster, gpus)}
    job = completed(cluster, cluster.submit(SCRIPTS / "sweep-gpu.sbatch", *flags_for(gpus), arguments=SMALL, env=env))
    out = cluster.folder / f"sweep-gpu-{job}"
    rows = json.loads((out / "sweep.json").read_text())["results"]
    assert not any(row["wrong"] for row in rows)
    ours = {(row["ranks"], row["nodes"], row["path"]) for row in rows if row["algorithm"] == "ring"}
    assert ours == {(gpus, 1, "staged"), (gpus, 1, "peer"), (2 * gpus, 2, "staged")}
    rules = json.loads((out / "selection.json").read_text())["rules"]
    assert {(rule["nodes"], rule["path"]) for rule in rules} == {(1, "staged"), (1, "peer"), (2, "staged")}
    assert "path peer is skipped: " in (cluster.folder / f"sweep-gpu-{job}_2.out").read_text()


@pytest.mark.parametrize("gpus", [2, pytest.param(4, marks=soak)])
def test_gpu_training_passes_its_doctor_step_and_completes(cluster, gpus):
    script, env = SCRIPTS / "train-gpu.sbatch", emulated(cluster, gpus)
    job = completed(cluster, cluster.submit(script, *flags_for(gpus), arguments=[*TRAIN, "--batch", "100"], env=env))
    assert f"{2 * gpus} ranks with a GPU each" in (cluster.folder / f"train-gpu-{job}.out").read_text()
    assert (
        json.loads((cluster.folder / f"train-gpu-{job}" / "summary.json").read_text())["execution"]["device"] == "cuda"
    )


@soak
@pytest.mark.parametrize(
    ("name", "arguments"), [("sweep", SMALL), ("train", [*TRAIN, "--batch", "100", "--path", "aware"])]
)
def test_gpu_scripts_complete_with_a_cuda_aware_mpi(slurm, name, arguments):
    env = emulated(slurm, 2) | aware_library()
    job = completed(slurm, slurm.submit(SCRIPTS / f"{name}-gpu.sbatch", *flags_for(2), arguments=arguments, env=env))
    if name == "sweep":
        rows = json.loads((slurm.folder / f"sweep-gpu-{job}" / "sweep.json").read_text())["results"]
        assert not any(row["wrong"] for row in rows)
        assert {row["nodes"] for row in rows if (row["algorithm"], row["path"]) == ("ring", "aware")} == {1, 2}


@soak
def test_gpu_report_script_writes_one_report(slurm):
    script, arguments = SCRIPTS / "gpu-report.sbatch", ["--max-bytes", "64KiB"]
    job = completed(slurm, slurm.submit(script, *flags_for(2, nodes=1), arguments=arguments, env=emulated(slurm, 2)))
    assert "- Doctor: passed\n- Tests: passed\n- Sweep: passed\n" in (slurm.folder / f"gpu-report-{job}.md").read_text()
