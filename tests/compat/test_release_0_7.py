"""The kinds of file that release 0.7.0 added give the results that it recorded in its folder expected/."""

import json
from pathlib import Path

import pytest
from support import pages
from support.released import (
    V0_7,
    check_evaluation,
    check_loop_results,
    check_loops_continue,
    check_more_steps,
    check_same_weights,
    hpcdist,
    resume,
)

long = pytest.mark.long
soak = pytest.mark.soak


@pytest.fixture(autouse=True)
def release_files(stored, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(stored(V0_7) / "cache"))
    monkeypatch.setenv("HPCDIST_INTERFACE", "lo")


def test_loops_continue_with_the_same_samples_and_random_numbers():
    check_loops_continue("numpy", 2, ["optimizer", "dgc", "steps", "listed"])


@soak
def test_loops_continue_on_three_ranks():
    check_loops_continue("numpy", 3, ["optimizer", "steps"])


def test_a_superseded_checkpoint_is_listed_and_is_not_damaged():
    assert "step-00000004" in hpcdist("checkpoint", "verify", "--all", "nested")
    output = hpcdist("checkpoint", "list", "nested")
    assert "superseded" in output
    assert "damaged" not in output.lower()


@long
def test_a_run_with_dgc_continues_in_mid_epoch():
    check_more_steps("runs/dgc", 2, 12)


def test_a_run_with_the_old_dgc_continues_with_the_present_one_and_says_so_once():
    assert "dgc applies the whole weight decay" in resume("runs/dgc-legacy", steps=9)
    assert "unlike in the release" not in resume("runs/dgc-legacy", steps=12)


@soak
def test_a_config_file_that_asks_for_the_old_dgc_trains_with_the_present_one():
    """The two stored runs differ only in the arithmetic and the optimizer."""
    check_same_weights("runs/dgc", 2, "--config runs/dgc-legacy/config.toml --optimizer lars")


def test_a_config_file_that_asks_for_old_methods_gets_a_warning():
    for run, warns in (("runs/dgc-legacy", True), ("runs/dgc", False)):
        output = hpcdist("train", "--config", f"{run}/config.toml", "--out", "again", "--dry-run")
        assert (f"legacy_arithmetic in {run}/config.toml is ignored" in output) == warns


@pytest.mark.parametrize("run", ["runs/dgc", "runs/dgc-legacy", "runs/ocean"])
def test_evaluation_gives_the_scores_of_the_run(run):
    check_evaluation(run)


@long
def test_the_job_script_finishes_a_requeued_loop():
    command = "bash submit.sh job.sbatch python numpy_loops.py own-loops steps 2>&1"
    output = pages.run(command, Path.cwd(), {"SLURM_RESTART_COUNT": "1", "OUT": "job"})
    check_loop_results("numpy", 2, ["steps"], output)


@soak
def test_a_new_record_of_a_restarted_loop_has_the_stored_keys_and_causes():
    options = "-n 2 --restarts 1 --host-timeout 60 --record attempts.json"
    pages.run(f"hpcdist run {options} -- python numpy_loops.py new steps", Path.cwd(), {"FAIL": "6"})
    old = json.loads(Path("restarts/attempts.json").read_text())
    new = json.loads(Path("attempts.json").read_text())
    assert old.keys() <= new.keys()
    assert old["summary"].keys() <= new["summary"].keys()
    assert (new["format"], new["follows_request"]) == (old["format"], old["follows_request"])
    for stored, written in zip(old["attempts"], new["attempts"], strict=True):
        assert stored.keys() <= written.keys()
        assert written["last_step"] is not None  # its value depends on timing
        for key in ("number", "ranks", "cause", "exit_code"):
            assert written[key] == stored[key], key
