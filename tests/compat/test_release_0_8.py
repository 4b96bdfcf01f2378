"""The kinds of file that release 0.8.0 added give the results that it recorded in its folder expected/."""

from pathlib import Path

import pytest
from support.released import (
    V0_8,
    check_finishes_on_its_own_nodes,
    check_loops_continue,
    check_new_launch,
    check_same_cases,
    check_same_rows,
    hpcdist,
    on_ranks,
    resume,
    summary,
)

long = pytest.mark.long
soak = pytest.mark.soak


@pytest.fixture(autouse=True)
def release_files(stored, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(stored(V0_8) / "cache"))
    monkeypatch.setenv("HPCDIST_INTERFACE", "lo")


@pytest.mark.parametrize(
    "run",
    [
        pytest.param("reduced/dgc", marks=long),
        pytest.param("reduced/float16", marks=long),
        pytest.param("reduced/dgc-clipped", marks=soak),
        pytest.param("reduced/blockwise8", marks=soak),
        pytest.param("reduced/levels", marks=soak),
        pytest.param("nodes/shared", marks=soak),
    ],
)
def test_unfinished_runs_finish_on_their_own_nodes(run):
    check_finishes_on_its_own_nodes(run, V0_8)


@pytest.mark.parametrize(
    ("ranks", "loops"),
    [
        (2, "counted dgc blockwise8 float16"),
        pytest.param(3, "counted dgc float16 bfloat16", marks=soak),
        pytest.param(3, "blockwise8 multihop levels topk signsgd", marks=long),
    ],
)
def test_loops_continue_with_each_codec_and_precision(ranks, loops):
    check_loops_continue("numpy", ranks, loops.split())


def test_a_resumed_run_keeps_the_checkpoint_of_another_run_in_its_directory():
    run = "sharing/second"
    check_new_launch(run, "continue", resume(run, checkpoint_dir="sharing/checkpoints"), V0_8)
    assert summary(run)["resumed_from"] == 16
    assert {path.name for path in Path("sharing/checkpoints").glob("step-*")} == {"step-00000008", "step-00000040"}


@pytest.mark.parametrize("sweep", ["explicit", "gpu"])
def test_a_merged_sweep_has_the_stored_rows(sweep):
    hpcdist("merge", f"sweeps/{sweep}.json", "--csv", "new.csv")
    check_same_rows(f"sweeps/{sweep}.csv", "new.csv")


def test_a_new_table_has_the_stored_cases_and_names_no_explicit_code():
    hpcdist("merge", "sweeps/gpu.json", "--tune", "new.json")
    check_same_cases("tables/gpu.json", "new.json")


@soak
def test_a_new_sweep_of_explicit_code_has_the_stored_rows():
    options = "-b 1KiB -e 1KiB --time-limit 0.001 --algorithms ring,explicit:ring,explicit:mine.py:total"
    on_ranks(2, f"hpcdist sweep {options} --csv new.csv", HPCDIST_TOPOLOGY="node=1")
    check_same_rows("sweeps/explicit.csv", "new.csv")
