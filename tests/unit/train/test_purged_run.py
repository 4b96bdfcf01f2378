"""A run says what a purge has taken, and keeps what it has left."""

import shutil
from pathlib import Path

import pytest
from run_folders import before_step, files, killed_after, launch, stopped_after, write_data, write_model

from hpcdist.checkpoint import Store
from hpcdist.util.host import mounts

FLAGS = "--out run --validation 0.1 --checkpoint-dir scratch"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_data()
    write_model()


def said(flags=""):
    done = launch(f"{FLAGS} {flags}")
    assert done.exit_code == 0, done.output
    return " ".join(done.output.split())


def stop_and_purge_scratch():
    with stopped_after(4):
        launch(FLAGS)
    shutil.rmtree("scratch")


def test_a_restart_must_be_requested_and_keeps_the_best():
    stop_and_purge_scratch()
    best = files("run/best/step-00000003")
    assert "has been saved, but scratch has none of its checkpoints" in launch(FLAGS).output
    said("--resume never")
    assert files("run/previous-1/best/step-00000003") == best != {}


def test_a_run_that_is_killed_before_its_first_commit_starts_again():
    with pytest.MonkeyPatch.context() as patch, killed_after(4):
        patch.setattr(Store, "save", lambda *arguments, **options: None)
        launch(f"{FLAGS} --checkpoint-every 1")
    assert "starting from the beginning" in said()


@pytest.mark.parametrize(
    ("variables", "kind", "why"),
    [
        ({"SLURM_JOB_ID": "4711"}, "tmpfs", "in this node's memory"),
        ({"SLURM_JOB_ID": "4711", "TMPDIR": "job.4711"}, "ext4", "in this job's own $TMPDIR"),
        ({"SLURM_JOB_ID": "4711", "SLURM_TMPDIR": "job.4711"}, "ext4", "in this job's own $SLURM_TMPDIR"),
        ({"SLURM_JOB_ID": "47", "TMPDIR": "job.4711"}, "ext4", ""),
        ({"SLURM_JOB_ID": ""}, "tmpfs", ""),
    ],
)
def test_checkpoints_that_vanish_with_the_job_must_be_declared_local(monkeypatch, variables, kind, why):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(mounts, "mount_of", lambda path: mounts.Mount(kind, "/"))
    flags = "--checkpoint-dir job.4711/saved --dry-run"
    done = launch(flags)
    assert done.exit_code == (2 if why else 0)
    assert why in done.output
    said(f"{flags} --local-checkpoints")


def test_the_run_continues_from_the_best_checkpoint():
    stop_and_purge_scratch()
    assert "after 3 of 6 steps" in said("--resume run/best/step-00000003")


def test_files_that_vanish_during_the_run_are_named():
    def purge():
        shutil.rmtree("run/best")
        Path("run/log.csv").unlink()

    with before_step(5, purge):
        output = said()
    assert "the best checkpoint, of step 3, is gone" in output
    assert "run/log.csv has been removed" in output
    assert Path("run/best/step-00000006/state.h5").exists()


def test_a_best_checkpoint_that_lost_a_file_between_launches_is_named():
    said()
    Path("run/best/step-00000006/state.h5").unlink()
    assert "state.h5 is missing; only later evaluations compete" in said("--epochs 3")
