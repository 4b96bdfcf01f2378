"""Tests of the checkpoint crash benchmark: stage classification, error checks and tables."""

import random
import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import psutil
import pytest
from mpi4py import MPI

from hpcdist.checkpoint import Store
from hpcdist.checkpoint.layout import digest
from hpcdist.tools.bench.crash import job
from hpcdist.tools.bench.crash.chain import DRAFT, Choice, examine
from hpcdist.tools.bench.crash.job import Reference, resumed_from
from hpcdist.tools.bench.crash.record import COMMIT, IDLE, PARTS, PRUNE, CrashSection, Trial, leftovers, stage, text
from hpcdist.tools.bench.harness.saved import Report, read

DRAFT_40 = "step-00000040.tmp-0123456789ab"
SHARDS = {"shard-0000-of-0002.h5", "shard-0001-of-0002.h5"}


@pytest.mark.parametrize(
    ("drafts", "newest", "expected"),
    [
        ({}, 0, IDLE),
        ({}, 40, IDLE),
        ({DRAFT_40: set()}, 32, PARTS),
        ({DRAFT_40: {"shard-0000-of-0002.h5"}}, 32, PARTS),
        ({DRAFT_40: SHARDS | {"part-0001.json"}}, 32, PARTS),
        ({DRAFT_40: {"state.h5"}}, 32, PARTS),  # a single writer's part
        ({DRAFT_40: SHARDS | {"state.h5"}}, 32, COMMIT),
        ({DRAFT_40: SHARDS | {"state.h5", ".manifest.0123.json"}}, 32, COMMIT),
        ({DRAFT_40: {"state.h5", "manifest.json"}}, 32, COMMIT),
        ({DRAFT_40: {"state.h5", "manifest.json"}}, 64, PRUNE),
        ({DRAFT_40: set(), "step-00000064.tmp-0123456789ab": set()}, 56, PARTS),
        ({"step-what.tmp-0123456789ab": set()}, 0, IDLE),
    ],
)
def test_stage_is_inferred_from_leftover_files(drafts, newest, expected):
    assert stage(drafts, newest) == expected


def test_leftovers_are_drafts_and_not_committed_checkpoints(tmp_path):
    for name in (DRAFT_40, "step-00000032", "step-00000024.damaged-0123456789ab"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "state.h5").touch()
    assert leftovers(tmp_path) == {DRAFT_40: frozenset({"state.h5"})}


# --- problems ---


def trial(**fields):
    made = {"number": 3, "victim": job.RANK, "trigger": DRAFT, "stage": PARTS, "logged": 45, "committed": [32, 40]}
    return Trial(**{**made, **fields})


def test_a_trial_that_resumed_from_the_newest_has_no_problem():
    assert trial(resumed=40).problems() == []
    assert trial(resumed=40).lost == 5
    assert trial(committed=[], resumed=0).problems() == []


@pytest.mark.parametrize("resumed", [32, 0, 48])
def test_resuming_from_any_but_the_newest_checkpoint_is_a_problem(resumed):
    assert trial(resumed=resumed).problems() == [
        f"trial 3, one rank: resumed from step {resumed}, but the newest was step 40"
    ]


def test_orphaned_ranks_may_commit_a_newer_checkpoint():
    assert trial(resumed=48, orphans=True).problems() == []
    assert trial(resumed=32, orphans=True).problems()


@pytest.mark.parametrize("fields", [{"unreadable": ["x"]}, {"different": ["x"]}, {"log_differs": True}])
def test_unreadable_or_changed_output_is_a_problem(fields):
    assert trial(resumed=40, **fields).problems()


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
    assert (found.logged, found.committed, found.stage, found.problems()) == (2, [1, 2], IDLE, [])


def test_corruption_in_an_older_checkpoint_is_detected(killed):
    (state,) = (killed[0].out / "checkpoints" / "step-00000001").glob("state.h5")
    raw = state.read_bytes()
    state.write_bytes(raw.replace(np.float64(1).tobytes() * 9, np.float64(1).tobytes() * 8 + np.float64(3).tobytes()))
    assert state.read_bytes() != raw
    found = examine(0, CHOICE, *killed)
    assert len(found.unreadable) == 1
    assert "step-00000001" in found.unreadable[0]


def test_checkpoint_that_differs_from_the_reference_is_detected(killed):
    killed[1].digests[2]["x"] = digest(np.zeros(9))
    assert examine(0, CHOICE, *killed).different == ["step-00000002"]


def test_checkpoint_between_those_of_the_reference_is_not_a_mismatch(killed):
    attempt, reference = killed
    every_second = Reference(reference.log, {2: {"x": digest(np.zeros(9))}}, every=2)
    assert examine(0, CHOICE, attempt, every_second).different == ["step-00000002"]


@pytest.mark.parametrize(("settings", "every"), [((), 1), (("--codec", "topk"), job.EVERY)])
def test_reference_with_a_codec_saves_as_often_as_the_killed_runs(tmp_path, settings, every):
    asked = {}
    training = SimpleNamespace(settings=settings, finish=lambda _, **options: asked.update(options))
    assert Reference.of(training, tmp_path).every == asked["every"] == every


def test_log_row_that_differs_from_the_reference_is_detected(killed):
    killed[1].log[1]["loss"] = "0.26"
    assert examine(0, CHOICE, *killed).log_differs


# --- the report ---


def report(*trials, **fields):
    config = {"trials": 3, "ranks": 4, "writers": 4, "every": 8}
    part = CrashSection(["hpcdist", "x"], "2025-01-01T00:00:00+00:00", config, rows=list(trials), **fields)
    return Report({"crash": part})


def test_the_table_counts_stages_by_victim(tmp_path):
    one = report(
        trial(resumed=40),
        trial(stage=IDLE, resumed=40, logged=41),
        trial(victim=job.WRITER, stage=COMMIT),
        complete=2,
    )
    words = text(one, {})
    assert "| one rank | 2 | 1 | 1 | 0 | 0 | 0 | 2 of 2 | 0 | 3 (5) |" in words
    assert "| the writer | 1 | 0 | 0 | 1 | 0 | 0 | 0 of 0 | 0 | - |" in words
    assert "| all | 3 | 1 | 1 | 1 | 0 | 0 | 2 of 2 | 0 | 3 (5) |" in words
    assert "checkpoints as the reference run: 2." in words
    assert "All checks passed." in words
    assert "The test stopped after" not in words
    one.write(tmp_path / "crash.json")
    assert read(tmp_path / "crash.json", CrashSection) == one


def test_report_lists_problems():
    words = text(report(trial(resumed=32, unreadable=["torn"]), wrong=["ranks kept running"]), {})
    assert "| one rank | 1 | 0 | 1 | 0 | 0 | 1 | 0 of 1 | 0 | 13 (13) |" in words
    assert "## WRONG\n\n- crash: trial 3, one rank: unreadable: torn" in words
    assert "- crash: ranks kept running" in words
    assert "All checks passed." not in words
    assert "The test stopped after 1 of 3 trials." in words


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
