"""A launch with another --out neither ends a live run nor prunes its checkpoints."""

import json
import shutil
from pathlib import Path

import pytest
from run_folders import before_step, files, launch, record, stopped_after, write_data, write_model
from train_commands import folder

from hpcdist.checkpoint import committed
from hpcdist.checkpoint.tool import owner
from hpcdist.train.resuming.other_runs import RunFence, locking_owner_files
from hpcdist.train.resuming.situation import ResumeError
from hpcdist.train.settings.config import Config

__all__ = ["folder"]  # fixtures

SHARED = "--checkpoint-dir saved --checkpoint-every 1 --keep 2"
BRANCH = "--out trial --resume saved/step-00000002"


@pytest.fixture(autouse=True)
def inputs(folder):
    write_model()
    write_data()


def edit_owner(*dropped, **changed):
    path = Path("saved/OWNER")
    path.write_text(json.dumps({k: v for k, v in json.loads(path.read_text()).items() if k not in dropped} | changed))


@pytest.mark.parametrize(
    ("step", "flags"), [(1, "--resume never"), (3, ""), (3, "--dry-run"), (3, "--resume saved/step-00000002")]
)
def test_a_trial_is_refused_while_the_owner_trains_on_any_host(step, flags):
    results = []

    def trial():
        edit_owner(host="elsewhere")
        before = files("saved")
        results.extend([launch(f"{SHARED} --out trial {flags}").output, files("saved") == before])

    with before_step(step, trial):
        assert launch(SHARED).exit_code == 0
    output, is_unchanged = results
    assert "is in use by the run in" in output
    assert is_unchanged


def test_the_claim_checks_too_but_admits_the_same_out_and_a_copy():
    with locking_owner_files():
        RunFence(Config(out="run", checkpoint_dir="saved"))
        with pytest.raises(ResumeError, match="holds its lock"):
            RunFence(Config(out="trial", checkpoint_dir="saved"))
        RunFence(Config(out="./run", checkpoint_dir="saved"))
        shutil.copytree("saved", "copy")
        RunFence(Config(out="trial", checkpoint_dir="copy"))


@pytest.mark.parametrize("dropped", [(), ("out", "directory")], ids=["today", "0.7.0"])
def test_a_job_that_slurm_lists_keeps_its_directory_and_takes_over(monkeypatch, dropped):
    with stopped_after(2):
        launch(SHARED)
    edit_owner(*dropped, host="elsewhere", process=0, job="77")
    monkeypatch.setattr(owner, "_known_to_slurm", lambda job: (True, f"job {job} is PENDING"))
    assert "job 77 is PENDING" in launch(f"{SHARED} --out trial").output
    assert launch(SHARED).exit_code == 0


def test_each_run_prunes_only_its_own_checkpoints():
    with stopped_after(2):
        launch(SHARED)
    with stopped_after(4):
        launch(f"{SHARED} {BRANCH} --keep 1")
    assert launch(f"{SHARED} {BRANCH} --keep 1").exit_code == 0
    assert [int(path.name[5:]) for path in committed(Path("saved"))] == [1, 2, 6]


@pytest.mark.parametrize("change", ["", "--learning-rate 0.001"])
def test_a_run_does_not_continue_from_the_checkpoint_of_a_trial(change):
    with stopped_after(2):
        launch(SHARED)
    with stopped_after(4):
        launch(f"{SHARED} {BRANCH} {change}")
    before = files("saved")
    assert "does not belong to the run in run" in launch(SHARED).output
    assert launch(f"{SHARED} --resume saved/step-00000002 --checkpoint-dir own").exit_code == 0
    assert files("saved") == before


def test_a_trial_does_not_take_the_partner_copies_of_another():
    Path("memory").mkdir()
    flags = "--checkpoint-dir saved --partner-every 1 --partner-dir memory"
    with stopped_after(4):
        launch(flags)
    shutil.rmtree("saved/step-00000004")
    Path("run/run.json").write_text(json.dumps(record() | {"has_checkpoint": False}))  # as after a kill
    assert "give this run its own --checkpoint-dir" in launch(f"{flags} --out trial").output
    assert "after 4 of 6 steps" in launch(flags).output
