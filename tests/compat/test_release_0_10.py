"""The kinds of file that release 0.10.0 added give the results that it recorded in its folder expected/."""

import json
import re
from pathlib import Path

import numpy as np
import pytest
from support import pages
from support.released import (
    RELEASES,
    V0_10,
    check_finishes_by_its_own_rules,
    check_loops_continue,
    check_recorded,
    check_rerun,
    check_resume,
    check_same_cases,
    check_same_rows,
    check_same_summary,
    check_same_trace,
    check_study_grew,
    csv_rows,
    evaluate,
    hpcdist,
    log,
    need_library_of_study,
    newest_arrays,
    on_ranks,
    summary,
)

long = pytest.mark.long
soak = pytest.mark.soak
ORIGINALS = RELEASES / V0_10
ONEBIT = 5e-3  # rounding can move a mean or a scale to another value


@pytest.fixture(autouse=True)
def release_files(stored, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(stored(V0_10) / "cache"))
    monkeypatch.setenv("HPCDIST_INTERFACE", "lo")


def read(file):
    return json.loads(Path(file).read_text())


# --- codecs and presets ---


@pytest.mark.parametrize(
    ("run", "rel"),
    [
        pytest.param("methods/onebit", ONEBIT, marks=long),
        pytest.param("methods/terngrad", 1e-4, marks=soak),
    ],
)
def test_stopped_runs_keep_their_methods(run, rel):
    check_finishes_by_its_own_rules(run, rel)


@soak
def test_a_run_whose_onebit_had_two_bits_continues_with_levels():
    check_finishes_by_its_own_rules("methods/onebit-legacy", ONEBIT, "levels")


def test_loops_continue_with_their_codecs():
    check_loops_continue("numpy", 3, ["columns", "rows", "powersgd", "qsgd", "terngrad"])


@long
def test_loops_continue_on_two_ranks_and_a_delayed_update_is_verified():
    assert "verified the resume" in check_loops_continue("numpy", 2, ["accumulating", "columns", "powersgd"])


@soak
def test_the_stored_digests_reveal_a_changed_update_and_a_changed_array():
    output = on_ranks(2, "python numpy_loops.py own-loops accumulating 2>&1; test $? != 0", DRIFT="1", SPLIT="1")
    assert re.search(r"\boptimizer\b", output)
    assert re.search(r"\bsplit\b.*\bseed", output)
    assert "verified the resume" not in output


def assert_close(new, old, rel):
    np.testing.assert_allclose(new, old, rtol=0, atol=rel * np.abs(old).max() + 1e-7)


@pytest.mark.parametrize(
    ("run", "rel"),
    [
        pytest.param("presets/server", 1e-4, marks=long),
        pytest.param("presets/fedavg", 1e-4, marks=soak),
        pytest.param("presets/onebit", ONEBIT, marks=soak),
    ],
)
def test_a_replay_gives_the_stored_weights_losses_and_learning_rates(run, rel):
    on_ranks(2, f"hpcdist train --replay {run}/decisions.jsonl --out again")
    old = newest_arrays(f"{run}/checkpoints")
    new = newest_arrays("again/checkpoints")
    for name in ("parameters/weight", "parameters/bias"):
        assert_close(new[name], old[name], rel)
    for column in ("loss", "learning_rate"):
        assert_close([float(row[column]) for row in log("again")], [float(row[column]) for row in log(run)], rel)
    assert summary(run).keys() <= summary("again").keys()


@long
def test_the_replay_of_a_corrected_method_warns_of_other_weights():
    output = on_ranks(2, "hpcdist train --replay presets/server-legacy/decisions.jsonl --out again")
    assert "share of the weight decay, so the replay may give other weights" in " ".join(output.split())
    assert summary("again")["steps"] == summary("presets/server-legacy")["steps"]
    assert json.loads(Path("again/decisions.jsonl").read_text().partition("\n")[0])["format"] == 2


@soak
def test_a_run_with_fedavg_trains_one_more_epoch():
    check_resume("presets/fedavg", 3)


# --- runs on HDF5 files ---


@long
@pytest.mark.parametrize("run", ["copies/copied", "copies/windows"])
def test_runs_on_a_large_compressed_file_keep_their_order_of_samples(run):
    """The file is sorted by class, so another order gives other losses."""
    pages.run("python data.py large", Path.cwd())
    check_finishes_by_its_own_rules(run)


@soak
def test_a_run_on_a_file_with_other_names_finishes():
    check_finishes_by_its_own_rules("copies/named")


def test_a_run_on_a_file_with_other_names_is_evaluated():
    loss, accuracy = evaluate("copies/named", "--data", "sources/named.h5")
    check_recorded("sources/named.h5", 1e-3, loss=loss, accuracy=accuracy)


# --- timelines and profiles ---


def check_account(old, new):
    assert old["account"].keys() <= new["account"].keys()
    assert sum(new["account"].values()) == pytest.approx(new["seconds"], rel=1e-3)


@pytest.mark.parametrize(
    ("given", "recorded"),
    [
        ("timelines/launches", "timelines/launches"),
        pytest.param("timelines/launches/rank-0.npz", "timelines/first", marks=long),
    ],
)
def test_a_folder_with_three_launches_gives_the_stored_summaries_and_traces(given, recorded):
    folder = "timelines/launches"
    Path(folder, "summary.json").unlink()
    Path(recorded, "timeline.json.gz").replace(Path(folder, "timeline.json.gz"))
    hpcdist("timeline", given)
    old = summary(ORIGINALS / recorded)
    new = summary(folder)
    check_same_summary(old, new)
    check_same_trace(folder)
    check_account(old, new)
    assert new["seconds"] == pytest.approx(old["seconds"], rel=0.25)
    assert old["late_ranks"][0].keys() <= new["late_ranks"][0].keys()
    assert new["late_ranks"][0]["rank"] == old["late_ranks"][0]["rank"]


@soak
def test_a_config_file_with_a_profile_and_a_codec_gives_the_stored_keys_and_shares():
    check_rerun("profiled")
    old = summary("profiled")
    new = summary("again")
    assert old["profile"].keys() <= new["profile"].keys()
    check_account(old["profile"], new["profile"])
    for key in ("codec_share", "codec_share_last_step"):
        assert new[key] == pytest.approx(old[key], rel=0.1)


# --- studies ---


def check_derived_from_rounds(study):
    points = read(Path(study, "training.json"))["points"]
    turns = {(str(point["ranks"]), point["algorithm"]): point["turns"] for point in points}
    for row in csv_rows(Path(study, "training.csv")):
        steps = [seconds for turn in turns[row["ranks"], row["algorithm"]] for seconds in turn["seconds"]]
        assert_close([float(row["step_s"]), float(row["step_s_median"])], [np.mean(steps), np.median(steps)], 1e-3)


@soak
def test_a_new_training_study_has_the_stored_keys_and_keeps_the_stored_rounds():
    study = Path("studies/training")
    options = "--data data/points.h5 --model softmax --batch 8 --rounds 3 --bucket-bytes 1"
    command = f"hpcdist train --study {study} {options} --algorithm ring,mpi,explicit:mine.py:total"
    on_ranks(2, command, HPCDIST_TOPOLOGY="node=1")
    keys = "ranks", "nodes", "algorithm", "batch_per_rank"
    check_same_rows(ORIGINALS / study / "training.csv", study / "training.csv", keys)
    check_derived_from_rounds(ORIGINALS / study)
    check_derived_from_rounds(study)
    old = read(ORIGINALS / study / "training.json")
    new = read(study / "training.json")
    assert old.keys() <= new.keys()
    assert old["machine"].keys() <= new["machine"].keys()
    assert old["points"][-1].keys() <= new["points"][-1].keys()
    assert old["points"][-1]["turns"][0].keys() <= new["points"][-1]["turns"][0].keys()
    assert read(study / "previous-1/training.json") == old


def test_a_new_table_has_only_the_segment_sizes_that_the_sweep_named():
    hpcdist("merge", "studies/sweep/sweep.json", "--csv", "new.csv", "--tune", "new.json")
    check_same_rows("studies/sweep/sweep.csv", "new.csv")
    check_same_cases("studies/sweep/selection.json", "new.json")
    rows = read("studies/sweep/sweep.json")["results"]
    named = {(row["algorithm"], row["segment_nbytes"]) for row in rows if not row["is_default_segment"]}
    brackets = [bracket for rule in read("new.json")["rules"] for bracket in rule["choose"]]
    assert {(each["algorithm"], each["segment_nbytes"]) for each in brackets if each.get("segment_nbytes")} <= named


@soak
def test_a_third_job_adds_to_the_results_of_two_jobs():
    need_library_of_study("studies/sweep")
    for merged in Path("studies/sweep").glob("sweep.*"):
        merged.unlink()
    options = "-b 2KiB -e 2KiB --time-limit 0.001 --algorithms ring"
    on_ranks(2, f"hpcdist sweep --study studies/sweep {options}", HPCDIST_TOPOLOGY="node=1")
    check_study_grew(ORIGINALS / "studies/sweep", "studies/sweep")


@soak
def test_plans_follow_the_table_of_the_study():
    program = Path(__file__).with_name("follow_study.py")
    table = "studies/sweep/selection.json"
    on_ranks(2, f"python -m mpi4py {program}", HPCDIST_TOPOLOGY="node=1", HPCDIST_SELECTION=table)
