"""run.json describes every launch, and is derived again where it is missing."""

import json
import shutil
from pathlib import Path

import pytest
from run_folders import before_step, files, killed_after, launch, record, stopped_after, write_data, write_model
from support.pages import ROOT
from support.training import summary
from train_commands import folder, hpcdist

from hpcdist.errors import AgreedError
from hpcdist.train import run as life_cycle
from hpcdist.train.output import record as record_file

__all__ = ["folder"]  # fixtures


@pytest.fixture(autouse=True)
def users_files(folder):
    write_model()
    write_data()


def fail():
    raise AgreedError("out of memory")


def test_record_has_each_launch_with_its_steps_and_outcome(monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "17")
    states = []
    for ending in (stopped_after(1), killed_after(3), before_step(5, fail), stopped_after(9), stopped_after(9)):
        with ending:
            launch("--checkpoint-every 2")
        states.append(record())
    assert [state["outcome"] for state in states] == ["stopped", "running", "failed", "complete", "complete"]
    assert {state["id"] for state in states} == {summary()["hpcdist_run"]["id"]}
    launches = record()["launches"]
    assert [(entry["action"], entry["first_step"], entry["last_step"], entry["outcome"]) for entry in launches] == [
        ("start", 0, 1, "stopped"),
        ("continue", 1, 3, "killed"),
        ("continue", 2, 4, "failed"),
        ("continue", 4, 6, "complete"),
        ("report", 6, 6, "complete"),
    ]
    assert (launches[2]["error"], launches[2]["job"]) == ("out of memory", "17")
    assert (record()["format"], record()["step"], record()["data"]) == (1, 6, summary()["data"]["digest"])
    manual = (ROOT / "docs" / "formats.md").read_text().partition("# The record of a run")[2].partition("\n## ")[0]
    assert [key for key in (*record(), *launches[3], *launches[3]["result"]) if f"`{key}`" not in manual] == []


def test_step_follows_a_running_launch(monkeypatch):
    monkeypatch.setattr(record_file, "REFRESH", 0)
    with killed_after(4):
        launch()
    assert (record()["outcome"], record()["step"]) == ("running", 4)


@pytest.mark.parametrize("content", [None, "", "[]", '{"format": 1}'])
@pytest.mark.parametrize("last_step", [4, 9])
def test_lost_or_damaged_record_is_derived(content, last_step):
    with stopped_after(last_step):
        launch()
    before = record()
    Path("run/run.json").unlink()
    if content is not None:
        Path("run/run.json").write_text(content)
    assert ("the record is derived" in launch().output) == (content is not None)
    assert record()["id"] == before["id"]
    for key in ("data", "code", "last_step", "outcome", "result"):
        assert record()["launches"][0][key] == before["launches"][0][key]


def test_record_of_a_newer_release_is_left_alone():
    launch()
    Path("run/run.json").write_text(json.dumps(record() | {"format": 2}))
    before = files()
    assert "from a newer hpcdist" in launch().output
    assert files() == before


def test_equal_runs_and_branches_have_their_own_ids_and_equal_facts():
    for out in ("one", "two"):
        launch(f"--out {out} --checkpoint-every 2")
    launch("--out branch --resume one/checkpoints/step-00000002")
    assert len({record(out)["id"] for out in ("one", "two", "branch")}) == 3
    assert "equal bit for bit" in hpcdist("checkpoint compare --facts one/checkpoints two/checkpoints")


def test_run_without_digests_keeps_its_scores_and_notices_edited_code():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(life_cycle, "provenance_of", lambda *arguments: {"id": "", "trained_by": None, "code": {}})
        launch()
    Path("run/run.json").unlink()
    loss = summary()["test_loss"]
    shutil.copy("line.py", "copy.py")
    assert "warning: the code" not in launch("--model copy.py:Line").output
    write_model(gain=2.0)
    assert "the code seems to have changed" in launch().output
    assert (summary()["test_loss"], summary()["resumed_from"]) == (loss, 6)


def test_run_whose_last_evaluation_has_failed_is_scored_with_another_metric():
    Path("metric.py").write_text("count = lambda outputs, targets: len(targets)\nwrong = lambda *arguments: 1 / 0\n")
    assert launch("--model softmax --eval-every 6 --metric metric.py:wrong").exit_code == 1
    launch("--model softmax --metric metric.py:count")
    assert (summary()["test_metric"], summary()["resumed_from"]) == (24, 6)


def test_evaluate_warns_of_edited_code():
    launch()
    assert "warning" not in hpcdist("evaluate run --model line.py:Line")
    write_model(gain=2.0)
    assert "warning: the code of --model line.py:Line has changed" in hpcdist("evaluate run --model line.py:Line")


@pytest.mark.long
@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        ("--epochs 4 --data other.h5 --allow-changed-data", "was scored on other data"),
        ("--epochs 4 --metric metric.py:count", "was chosen for the lowest validation loss"),
        ("--steps 5", "lies beyond the run's new end"),
    ],
)
def test_best_checkpoint_that_cannot_be_compared_is_moved_aside(flags, reason):
    write_data("other.h5", seed=1)
    Path("metric.py").write_text("count = lambda outputs, targets: len(targets)\n")
    common = "--model softmax --validation 0.1 --checkpoint-every 4 --epochs 3"
    with killed_after(7):
        launch(common)
    best = files("run/best/step-00000006")
    assert reason in launch(f"{common} {flags}").output
    assert files("run/best/previous-1/step-00000006") == best


def test_finished_run_keeps_its_best_checkpoint():
    launch("--validation 0.1 --checkpoint-every 4")
    best = summary()["best"]
    write_model(gain=2.0)
    launch()
    assert summary()["best"] == best


@pytest.mark.parametrize("resume", ["auto", "never"])
def test_settings_of_a_copied_run_need_an_out(resume):
    launch()
    shutil.copytree("run", "copy")
    before = files("run")
    done = launch(f"--config copy/config.toml --resume {resume}")
    assert done.exit_code == 2
    assert "add --out copy" in done.output
    assert launch(f"--config copy/config.toml --resume {resume} --out copy").exit_code == 0
    assert files("run") == before
    assert launch(f"--config run/config.toml --resume {resume}").exit_code == 0


@pytest.mark.parametrize("names", ["config.toml", "log.csv", "summary.json", "training.png", "config.toml log.csv"])
def test_a_file_that_no_run_has_written_is_kept(names):
    Path("run").mkdir()
    for name in names.split():
        Path("run", name).write_text("# mine\n")
    for _ in range(2):
        launch("--checkpoint-every 2")
    assert [path.read_text() for path in Path("run").glob("previous-*/*.*")] == ["# mine\n"] * len(names.split())
