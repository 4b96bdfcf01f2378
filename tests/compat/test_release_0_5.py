"""The kinds of file that release 0.5.0 added give the results that it recorded in its folder expected/."""

import shutil
from pathlib import Path

import h5py
import numpy as np
import pytest
from support.released import (
    V0_5,
    check_evaluation,
    check_import,
    check_plans_follow,
    check_recorded,
    check_rerun,
    check_resume,
    hpcdist,
    log,
    newest_arrays,
    on_ranks,
    printed_score,
    run_script,
    summary,
)

long = pytest.mark.long
soak = pytest.mark.soak
STORES = ["store/formula", "store/formula-gzip"]
SCANS = "--samples monday/frames,tuesday/frames,friday/frames --label monday/kind,tuesday/kind,friday/kind"
REPLAY = "hpcdist train --replay runs/preset/decisions.jsonl --out replayed"


@pytest.fixture(autouse=True)
def release_files(stored):
    stored(V0_5)


def run_program(ranks, *argv):
    """Run a stored program, which asserts its own results."""
    if ranks == 1:
        run_script(*argv)
    else:
        on_ranks(ranks, f"python -m mpi4py {' '.join(argv)}")


@pytest.mark.parametrize("run", ["runs/preset", "runs/racks", "runs/sharded-blocks", "runs/steps"])
def test_evaluation_gives_the_scores_of_the_run(run):
    check_evaluation(run)


@pytest.mark.parametrize("run", ["sharing/1", "sharing/2"])
def test_runs_that_share_a_checkpoint_folder_find_their_own_checkpoints(run):
    loss = printed_score(hpcdist("evaluate", run), "test loss")
    assert loss == pytest.approx(summary(run)["test_loss"], abs=2e-4)


@pytest.mark.parametrize(
    ("run", "ranks"),
    [
        ("runs/sharded-blocks", 1),
        ("runs/steps", 1),
        pytest.param("runs/sharded-blocks", 3, marks=soak),
        pytest.param("runs/steps", 2, marks=soak),
    ],
)
def test_runs_resume(run, ranks):
    check_resume(run, ranks)


@soak
def test_a_preset_continues_its_order_of_samples_and_says_so():
    """0.5.0 shuffled anew at a resume. The losses are those of 0.11.0 with `--no-legacy-arithmetic`."""
    assert "continues its order of samples" in check_resume("runs/preset", 2, is_corrected=True)
    last = log("runs/preset")[-1]
    assert [float(last["loss"]), float(last["test_loss"])] == pytest.approx([0.5704895, 4.3058445], rel=1e-4)


@soak
def test_a_run_keeps_its_racks_and_its_bits_on_a_machine_without_racks(stored, monkeypatch):
    racks = summary("runs/racks")["execution"]["racks"]

    def resumed_bits():
        shutil.rmtree("runs")
        stored(V0_5)
        check_resume("runs/racks", 4)
        assert summary("runs/racks")["execution"]["racks"] == racks
        return {name: array.tobytes() for name, array in newest_arrays("runs/racks/checkpoints").items()}

    without_racks = resumed_bits()
    monkeypatch.setenv("HPCDIST_TOPOLOGY", "node=1,rack=2")
    assert resumed_bits() == without_racks


@soak
def test_a_config_file_with_a_number_of_steps_trains_the_same_model():
    check_rerun("runs/steps")


@soak
def test_a_decision_log_is_replayed():
    on_ranks(2, REPLAY)
    assert summary("replayed")["steps"] == summary("runs/preset")["steps"]
    assert summary("replayed")["test_loss"] == pytest.approx(summary("runs/preset")["test_loss"], rel=1e-4)


@soak
def test_a_replay_refuses_other_data():
    Path("sources/parts/part-0.parquet").unlink()
    assert "--allow-changed-data" in on_ranks(2, f"{REPLAY} 2>&1; test $? != 0")


@pytest.mark.parametrize("ranks", [pytest.param(2, marks=long), pytest.param(3, marks=soak)])
def test_own_loops_continue_with_each_kind_of_optimizer(ranks):
    run_program(ranks, "loop.py", "go-on")
    assert "step-00000020" in hpcdist("checkpoint", "verify", f"new/loops-{ranks}/momentum")


@pytest.mark.parametrize(("example", "step"), [("explicit", 4), ("optimizer", 6)])
@pytest.mark.sampled
@long
def test_the_example_programs_resume_on_another_number_of_ranks(example, step):
    folder = f"examples/{example}"
    options = f"--epochs 4 --algorithm binary_blocks --checkpoints {folder}"
    output = on_ranks(3, f"python sgd_{example}.py data/points.h5 {options}")
    assert printed_score(output, "resumed from step") == step
    check_recorded(folder, 1e-4, **newest_arrays(folder))


@pytest.mark.parametrize("ranks", [1, pytest.param(3, marks=soak)])
@pytest.mark.parametrize("store", STORES)
def test_split_arrays_are_restored_and_continued(store, ranks):
    run_program(ranks, "store.py", "go-on", store)
    assert "step-00000003" in hpcdist("checkpoint", "verify", "--all", store)


@pytest.mark.parametrize("store", STORES)
def test_split_arrays_are_converted_and_exported_as_plain_hdf5_reads_them(store):
    hpcdist("checkpoint", "convert", store, "converted")
    hpcdist("checkpoint", "compare", store, "converted")
    hpcdist("checkpoint", "export", store, "all.npz", "--only", "*")
    with np.load("all.npz") as exported, h5py.File(f"{store}/step-00000002/state.h5", locking=False) as state:
        assert len(exported.files) == 9
        for name, array in exported.items():
            assert array.tobytes() == state[name][()].tobytes(), name


@pytest.mark.parametrize(
    ("source", "options"), [("sales.csv", "--label price"), ("parts", ""), ("points.mat", ""), ("scans.h5", SCANS)]
)
def test_a_new_import_gives_the_stored_data_set(source, options):
    check_import(source, *options.split())


@pytest.mark.parametrize(
    "table", [pytest.param("tables/by-hand.json", marks=long), pytest.param("tables/phases.json", marks=soak)]
)
def test_plans_of_reduce_scatter_and_allgather_follow_the_table(table):
    check_plans_follow(table)
