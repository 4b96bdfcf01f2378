"""The kinds of file that release 0.9.0 added give the results that it recorded in its folder expected/."""

import json
import re
from pathlib import Path

import numpy as np
import pytest
from support import pages
from support.released import (
    RELEASES,
    V0_9,
    check_finishes_on_its_own_nodes,
    check_loop_results,
    check_loops_continue,
    check_new_launch,
    check_recorded,
    check_rerun,
    check_same_cases,
    check_same_rows,
    check_same_summary,
    check_same_trace,
    check_study_grew,
    csv_rows,
    hpcdist,
    log,
    need_library_of_study,
    on_ranks,
    resume,
    summary,
)

from hpcdist.launch.launcher import find

long = pytest.mark.long
soak = pytest.mark.soak
ORIGINALS = RELEASES / V0_9


@pytest.fixture(autouse=True)
def release_files(stored, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(stored(V0_9) / "cache"))
    monkeypatch.setenv("HPCDIST_INTERFACE", "lo")


# --- runs and loops ---


@pytest.mark.parametrize(
    "run",
    [
        pytest.param("unfinished/mine", marks=long),
        pytest.param("unfinished/float16", marks=soak),
        pytest.param("unfinished/explicit", marks=soak),
        pytest.param("unfinished/bfloat16", marks=soak),
    ],
)
def test_unfinished_runs_finish_on_their_own_nodes(run):
    check_finishes_on_its_own_nodes(run, V0_9)


@soak
def test_a_run_with_onebit_continues_from_its_stored_weights():
    """The codec's arithmetic may change, so only the losses up to the first resumed step are compared."""
    run = "unfinished/onebit"
    check_new_launch(run, "continue", resume(run, 2), V0_9)
    assert summary(run)["resumed_from"] == 8
    losses = [float(row["loss"]) for row in log(run)]
    assert np.isfinite(losses).all()
    check_recorded(run, 1e-4, losses=losses[:9], steps=len(losses))


def test_loops_continue_on_two_ranks_and_the_stored_digests_verify_the_resume():
    assert "verified the resume" in check_loops_continue("numpy", 2, ["verified", "float16", "mine", "replicated"])


@soak
def test_the_stored_digests_reveal_a_changed_result():
    output = on_ranks(2, "python numpy_loops.py own-loops verified 2>&1; test $? != 0", DRIFT="1")
    assert re.search(r"not exact.*\btotal, w\b", output)
    assert "verified the resume" not in output


@long
def test_loops_continue_with_codecs_and_explicit_code_on_five_ranks():
    check_loops_continue("numpy", 5, ["float16", "bfloat16", "explicit", "mine", "dgc"])


@soak
def test_a_loop_continues_on_two_groups_of_three_replicas():
    if find(None).maker != "Open MPI":
        pytest.skip("replicas need ULFM, which Open MPI 5 has")
    output = pages.run("hpcdist run -n 6 --survive -- python numpy_loops.py own-loops replicated 2>&1", Path.cwd())
    check_loop_results("numpy", 6, ["replicated"], output)


# --- timelines and profiles ---


@pytest.mark.parametrize(
    "folder",
    ["timelines/late", pytest.param("timelines/hang", marks=long), pytest.param("timelines/train", marks=long)],
)
def test_a_recording_gives_the_stored_summary_and_trace(folder):
    Path(folder, "summary.json").unlink()
    hpcdist("timeline", folder)
    check_same_summary(summary(ORIGINALS / folder), summary(folder))
    check_same_trace(folder)
    assert Path(folder, "timeline.png").stat().st_size


@soak
def test_a_config_file_with_a_profile_gives_the_stored_keys():
    check_rerun("profiled")
    profile = summary("again")["profile"]
    assert summary("profiled")["profile"].keys() <= profile.keys()
    assert sum(profile["shares"].values()) == pytest.approx(1)
    assert json.loads(Path("again/profile.json").read_text())["traceEvents"]


# --- studies ---


@soak
def test_a_new_training_study_has_the_stored_rows_and_keeps_the_stored_study():
    options = "--data data/points.h5 --model softmax --batch 8 --algorithm ring,ring,auto,mpi,explicit:mine.py:total"
    on_ranks(3, f"hpcdist train --study studies/training --ranks 3 {options}")
    original = ORIGINALS / "studies/training/training.csv"
    check_same_rows(original, "studies/training/training.csv", ("ranks", "nodes", "algorithm", "batch_per_rank"))
    for row in csv_rows("studies/training/training.csv"):
        samples = int(row["ranks"]) * int(row["batch_per_rank"])
        assert float(row["samples_per_s"]) == pytest.approx(samples / float(row["step_s"]), rel=0.01)
    assert Path("studies/training/previous-1/training.csv").read_bytes() == original.read_bytes()
    assert Path("studies/training/training.png").stat().st_size


def test_a_merged_study_has_the_stored_rows_and_rules_only_for_plans_on_whole_nodes():
    """The sweep of 3 ranks has `splits_node`, so it must give no rule."""
    hpcdist("merge", "studies/sweep/sweep.json", "--csv", "new.csv", "--tune", "new.json")
    check_same_rows("studies/sweep/sweep.csv", "new.csv")
    check_same_cases("studies/sweep/selection.json", "new.json")


def test_a_study_is_compared_with_one_of_its_rank_counts():
    hpcdist("compare", "studies/sweep/sweep.json", "studies/sweep/3-ranks.json")


@soak
def test_a_smaller_job_adds_to_the_study():
    need_library_of_study("studies/sweep")
    options = "--ranks 2 -b 1KiB -e 1KiB --time-limit 0.001 --algorithms ring,auto,call:ring"
    on_ranks(2, f"hpcdist sweep --study studies/sweep {options}", HPCDIST_TOPOLOGY="node=2")
    check_study_grew(ORIGINALS / "studies/sweep", "studies/sweep")
    rules = json.loads(Path("studies/sweep/selection.json").read_text())["rules"]
    assert {rule["size"] for rule in rules} - {2} == {4}
    assert not re.search('"auto|"call:', json.dumps(rules))
