"""The checks of the crash test in support/crash must notice a wrong checkpoint, log or resume step."""

import random
import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import psutil
import pytest
from mpi4py import MPI
from support.crash import job
from support.crash.chain import DRAFT, Choice, Outcome, Trial, examine
from support.crash.job import Reference, resumed_from

from hpcdist.checkpoint import Store
from hpcdist.checkpoint.layout import digest

DRAFT_40 = "step-00000040.tmp-0123456789ab"


# --- problems ---


def trial(**fields):
    return Trial(**{"number": 3, "victim": job.RANK, "newest": 40, **fields})


def test_a_trial_that_resumed_from_the_newest_has_no_problem():
    assert trial(resumed=40).problems() == []
    assert trial(newest=0, resumed=0).problems() == []


@pytest.mark.parametrize("resumed", [32, 0, 48])
def test_resuming_from_any_but_the_newest_checkpoint_is_a_problem(resumed):
    assert trial(resumed=resumed).problems() == [
        f"trial 3, one rank: resumed from step {resumed}, but the newest was step 40"
    ]


def test_orphaned_ranks_may_commit_a_newer_checkpoint():
    assert trial(resumed=48, orphans=True).problems() == []
    assert trial(resumed=32, orphans=True).problems()


def test_the_outcome_has_the_problems_of_its_trials_and_its_own():
    outcome = Outcome([trial(resumed=40), trial(wrong=["torn"])], ["ranks kept running"])
    assert outcome.problems() == ["ranks kept running", "trial 3, one rank: torn"]


def test_resume_step_is_parsed_from_the_startup_output():
    assert resumed_from("note: resumed from run/checkpoints/step-00000040 after 40 of 480 steps\n") == 40
    assert resumed_from("mlp of 9610 parameters on digits: 480 steps\n") is None


# --- checks after a kill ---


@pytest.fixture
def killed(tmp_path):
    """Return a killed two-step run with a checkpoint after each step, and its reference."""
    rows = [{"step": "1", "loss": "0.5"}, {"step": "2", "loss": "0.25"}]
    with open(tmp_path / "log.csv", "w") as file:
        file.write("step,loss,seconds\n1,0.5,0.1\n2,0.25,0.1\n3,0.1")  # the last line is truncated
    with Store(MPI.COMM_SELF, tmp_path / "checkpoints", background=False) as store:
        for step in (1, 2):
            store.save(step, {"x": np.full(9, float(step))}, {})
    digests = {step: {"x": digest(np.full(9, float(step)))} for step in (1, 2)}
    return SimpleNamespace(out=tmp_path, ended=lambda: True), Reference([*rows, {"step": "3", "loss": "0.1"}], digests)


CHOICE = Choice(job.RANK, DRAFT, 1, 0.0)


def test_intact_run_has_no_problems(killed):
    found = examine(0, CHOICE, *killed)
    assert (found.newest, found.problems()) == (2, [])


def test_corruption_in_an_older_checkpoint_is_detected(killed):
    (state,) = (killed[0].out / "checkpoints" / "step-00000001").glob("state.h5")
    raw = state.read_bytes()
    state.write_bytes(raw.replace(np.float64(1).tobytes() * 9, np.float64(1).tobytes() * 8 + np.float64(3).tobytes()))
    assert state.read_bytes() != raw
    (problem,) = examine(0, CHOICE, *killed).wrong
    assert problem.startswith("unreadable")
    assert "step-00000001" in problem


def test_checkpoint_that_differs_from_the_reference_is_detected(killed):
    killed[1].digests[2]["x"] = digest(np.zeros(9))
    assert examine(0, CHOICE, *killed).wrong == ["step-00000002 differs from the reference run"]


def test_checkpoint_between_those_of_the_reference_is_not_a_mismatch(killed):
    attempt, reference = killed
    every_second = Reference(reference.log, {2: {"x": digest(np.zeros(9))}}, every=2)
    assert examine(0, CHOICE, attempt, every_second).wrong == ["step-00000002 differs from the reference run"]


@pytest.mark.parametrize(("settings", "every"), [((), 1), (("--codec", "topk"), job.EVERY)])
def test_reference_with_a_codec_saves_as_often_as_the_killed_runs(tmp_path, settings, every):
    asked = {}
    training = SimpleNamespace(settings=settings, finish=lambda _, **options: asked.update(options))
    assert Reference.of(training, tmp_path).every == asked["every"] == every


def test_log_row_that_differs_from_the_reference_is_detected(killed):
    killed[1].log[1]["loss"] = "0.26"
    assert examine(0, CHOICE, *killed).wrong == ["the log differs from the reference run"]


# --- choices ---


def test_kill_choices_are_reproducible_and_victims_rotate():
    first = [Choice.of(number, random.Random(f"0 {number}")) for number in range(40)]
    assert first == [Choice.of(number, random.Random(f"0 {number}")) for number in range(40)]
    assert [choice.victim for choice in first[:4]] == list(job.VICTIMS)
    assert all(choice.trigger == DRAFT for choice in first if choice.victim == job.WRITER)
    assert len({choice.trigger for choice in first}) == 4


def test_the_writer_is_the_process_that_has_a_file_of_a_draft_open(tmp_path):
    (tmp_path / DRAFT_40).mkdir()
    hold = "import sys, time; file = open(sys.argv[1], 'w'); print('open', flush=True); time.sleep(60)"
    places = (tmp_path / "OWNER", tmp_path / DRAFT_40 / "state.h5")
    processes = [subprocess.Popen([sys.executable, "-c", hold, str(p)], stdout=subprocess.PIPE) for p in places]
    try:
        for process in processes:
            process.stdout.readline()
        found = job.writing([psutil.Process(process.pid) for process in processes], tmp_path)
        assert found.pid == processes[1].pid
        job.kill(job.WRITER, psutil.Process(), [], found, random.Random(0))
        assert processes[1].wait(10) == -9
        assert processes[0].poll() is None
    finally:
        for process in processes:
            process.kill()
            process.communicate()
