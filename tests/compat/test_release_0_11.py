"""The kinds of file that release 0.11.0 added give the results that it recorded in its folder expected/."""

import json
from pathlib import Path

import pytest
from support.released import V0_11, check_same_summary, hpcdist, on_ranks, printed_score, summary


@pytest.fixture(autouse=True)
def release_files(stored, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(stored(V0_11) / "cache"))


def read(file):
    return json.loads(Path(file).read_text())


def test_masked_and_byte_swapped_arrays_are_restored_by_store_and_run():
    on_ranks(2, "python -m mpi4py state.py check")


@pytest.mark.long
def test_a_run_with_several_partners_per_step_continues():
    on_ranks(5, "hpcdist train --out runs/radix --resume auto", HPCDIST_TOPOLOGY="node=1")
    result = summary("runs/radix")
    assert result["resumed_from"] == 8
    assert [result["steps"], result["test_loss"]] == pytest.approx(read("expected/radix.json"), rel=1e-4)


def test_a_regression_scores_its_table_as_before():
    output = hpcdist("evaluate", "runs/flats", "--data", "sources/flats.csv")
    assert printed_score(output, "RMSE") == pytest.approx(read("expected/flats.json"), rel=1e-4)


def test_the_timeline_keeps_its_account_and_messages():
    old = read("timeline/summary.json")
    hpcdist("timeline", "timeline")
    new = read("timeline/summary.json")
    check_same_summary(old, new)
    assert old["account"].keys() <= new["account"].keys()


def test_a_sweep_with_warnings_is_merged_whole():
    hpcdist("merge", "sweep.json", "--json", "merged.json")
    old, new = (
        sorted((row["algorithm"], row["placement"], row["time_us_p50"]) for row in read(file)["results"])
        for file in ("sweep.json", "merged.json")
    )
    assert new == old
