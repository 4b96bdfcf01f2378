"""`job.sbatch --restarts` with the options, settings and signals of real clusters, and through two seeded faults."""

import json

import pytest
from cluster_trials import trial
from host_trials import submit, undisturbed
from support.waiting import eventually

pytestmark = pytest.mark.limit(600)
SAVES_SLOWLY = """
import os, pathlib, signal, sys, time
def save(*_):
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    time.sleep(4)
    pathlib.Path("saved").touch()
    sys.exit(85)
if "deaf" not in sys.argv:
    signal.signal(signal.SIGTERM, save)
pathlib.Path("started").touch()
time.sleep(1000)
"""


def started(slurm, *arguments, **variables):
    (slurm.folder / "mine.py").write_text(SAVES_SLOWLY)
    job = submit(slurm, "--nodes=1", command=["python", "mine.py", *arguments], env=variables)
    eventually((slurm.folder / "started").exists, 60, lambda: slurm.story(job))
    return job


def wait_for_requeue(slurm, job):
    eventually(lambda: slurm.show(job)["Restarts"] == "1", 60, lambda: slurm.story(job))


@pytest.mark.soak
@pytest.mark.parametrize("seed", [1, 4], ids=["read errors", "failing host"])
def test_training_outlasts_a_seeded_fault(slurm, tmp_path_factory, seed):
    assert trial(slurm, seed, undisturbed(tmp_path_factory.mktemp("undisturbed")))[-1].endswith(", completed")


@pytest.mark.parametrize(
    ("request_", "visible"),
    [
        ("--gpus=6", "0,1"),
        pytest.param("--gpus-per-node=2", "0,1", marks=pytest.mark.soak),
        pytest.param("--gres=gpu:2", "0,1", marks=pytest.mark.soak),
        pytest.param("--gpus-per-task=1", "0", marks=pytest.mark.soak),
    ],
)
def test_ranks_get_their_gpus_with_an_export_list_and_labelled_output(slurm, request_, visible):
    program = slurm.write("mine.sh", "echo sees $CUDA_VISIBLE_DEVICES.")
    export = "--export=PATH,SLURM_CONF,SLURM_LABELIO=1"
    job = submit(slurm, "--nodes=3", request_, export, command=["bash", program])
    assert slurm.wait_for(job, "COMPLETED", "FAILED") == "COMPLETED", slurm.story(job)
    assert (slurm.folder / f"job-{job}.out").read_text().count(f"sees {visible}.") == 2


@pytest.mark.soak
def test_scancel_lets_a_save_finish_and_requeues_nothing(slurm):
    job = started(slurm)
    slurm.exec("scancel", job)
    slurm.wait_for(job, "CANCELLED")
    assert (slurm.folder / "saved").exists(), slurm.story(job)
    assert slurm.show(job)["Restarts"] == "0"


@pytest.mark.soak
@pytest.mark.parametrize("program", ["saves", "deaf"])
def test_a_job_whose_steps_get_sigterm_is_requeued_and_blames_no_host(slurm, program):
    job = started(slurm, program)
    slurm.exec("scancel", "--signal=TERM", job)
    wait_for_requeue(slurm, job)
    attempts = json.loads((slurm.folder / "attempts.json").read_text())["attempts"]
    assert (attempts[0]["cause"], attempts[0]["failed_hosts"]) == ("stopped on request", [])


@pytest.mark.soak
def test_a_program_without_a_handler_is_requeued_at_the_time_limit(slurm):
    job = started(slurm, "deaf", HOST_TIMEOUT="3")
    slurm.exec("scancel", "--batch", "--signal=USR1", job)
    wait_for_requeue(slurm, job)


@pytest.mark.soak
def test_requeues_without_progress_are_limited(slurm):
    program = slurm.write("mine.sh", "exit 85")
    job = submit(slurm, "--nodes=1", command=["bash", program], env={"IDLE_STARTS": "2"})
    wait_for_requeue(slurm, job)
    slurm.start_now(job)
    slurm.wait_for(job, "FAILED")
    assert "no progress in 2 starts" in slurm.story(job)


@pytest.mark.soak
def test_the_interval_of_a_configuration_file_beats_the_scripts(slurm):
    (slurm.folder / "mine.toml").write_text("checkpoint-every = 20\nepochs = 1\n")
    job = submit(slurm, "--nodes=1", command=("hpcdist", "train", "--config", "mine.toml"), env={"OUT": "run"})
    assert slurm.wait_for(job, "COMPLETED", "FAILED") == "COMPLETED"
    assert (slurm.folder / "run/checkpoints/step-00000040").exists()
