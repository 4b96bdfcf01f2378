"""The README's lines for job.sbatch, a sweep and the trainer, submitted by an ordinary user at several centres."""

import re
import shlex
from pathlib import Path

import pytest
from centre_profiles import apptainer, container, debian_open_mpi, mpich, open_mpi_5, reversed_gpus
from support.pages import ROOT

pytestmark = pytest.mark.limit(900)

LINES = [  # test_gpu_scripts.py has the line for four GPUs
    *re.findall(r"^sbatch (?!.*gpu:4)(.*job\.sbatch .*)", (ROOT / "README.md").read_text(), re.MULTILINE),
    "jobscripts/job.sbatch hpcdist sweep --max-bytes 1MiB --figure sweep",
    "jobscripts/job.sbatch hpcdist train --data digits --model mlp --epochs 4",
]
PROFILES = (open_mpi_5, debian_open_mpi, mpich, reversed_gpus, container, apptainer)
IN_CI = ("mpich-train", "container-sgd_explicit")
GPUS_WITH_CORES = ["--gres=gpu:2", "--cpus-per-gpu=1"]
REPORT_DEVICES = """
import os, pathlib, cupy, hpcdist
hpcdist.select_gpu()
from mpi4py import MPI
devices = cupy.cuda.Device().pci_bus_id, os.environ.get("UCX_NET_DEVICES", "all"), os.environ["CUDA_VISIBLE_DEVICES"]
pathlib.Path(f"devices-{MPI.COMM_WORLD.rank}").write_text(" ".join(devices))
"""


def cases():
    for profile in PROFILES:
        for line in LINES:
            program = Path(re.search(r" (?:hpcdist|python) (\S+)", line)[1]).stem
            name = f"{profile.__name__}-{'study' if '--study' in line else program}"
            yield pytest.param(profile, line, id=name, marks=() if name in IN_CI else pytest.mark.soak)


def test_the_readme_has_the_lines_that_ci_runs():
    assert set(IN_CI) <= {case.id for case in cases()}


@pytest.mark.parametrize(("profile", "line"), [*cases()])
def test_a_line_of_the_readme_needs_only_account_partition_and_shape(tmp_path, profile, line):
    shape = ["--nodes=2"]
    if profile is reversed_gpus and "--gres" not in line:
        shape += GPUS_WITH_CORES
    line = line.replace("--cpus-per-task=4", "--cpus-per-task=1")  # a virtual host has two cores
    words = [*shape, *shlex.split(line, comments=True)]
    with profile(tmp_path) as site:
        log = site.completed(site.sbatch(*words))

    assert f"ranks: {4 if '--gres=gpu:2' in words else 2} on 2 nodes" in log
    assert ("from LAUNCH" if "LAUNCH" in site.variables else "it passed a trial step") in log
    assert "the trial of" not in log
    assert "far from its cores" not in log
    assert ("--mpi=pmix" in log) == (profile is not mpich)
    if "hpcdist sweep" in line:
        assert (tmp_path / "sweep.png").exists()
    elif "--study" in line:
        assert (tmp_path / "gpu-study/training.png").exists()
    else:
        # Ranks that failed to form one world would each report a result.
        [accuracy] = re.findall(r"^(?:complete after .*)?test accuracy (\S+) %", log, re.MULTILINE)
        assert float(accuracy) > 90


@pytest.mark.soak
def test_each_rank_gets_the_gpu_next_to_its_core_and_the_nics_of_both_choices(tmp_path):
    with reversed_gpus(tmp_path) as site:
        site.completed(
            site.sbatch("--nodes=2", *GPUS_WITH_CORES, "jobscripts/job.sbatch", "python", "-c", REPORT_DEVICES)
        )
    devices = [path.read_text() for path in sorted(tmp_path.glob("devices-*"))]
    # HPCDIST_GPU and LOCAL_RANK select different GPUs here, and a script may follow either.
    assert devices == ["0000:02:00.0 all 0,1", "0000:01:00.0 all 0,1"] * 2


@pytest.mark.soak
def test_a_program_that_fails_in_a_container_ends_the_job_with_its_code(tmp_path):
    with container(tmp_path) as site:
        job = site.sbatch("--nodes=1", "jobscripts/job.sbatch", "bash", "-c", "exit 7")
        site.wait_for(job, "FAILED")
        status = site.show(job)
    assert (status["ExitCode"], status["Restarts"]) == ("7:0", "0")
