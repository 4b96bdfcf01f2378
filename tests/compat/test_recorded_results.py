"""The files of release 1e1522c give the results that the release itself recorded in its folder expected/."""

from hashlib import sha256
from pathlib import Path
from pydoc_data.topics import topics

import h5py
import numpy as np
import pytest
from support import pages
from support.released import (
    THIRD,
    check_evaluation,
    check_prediction,
    check_recorded,
    check_rerun,
    check_resume,
    evaluate,
    found,
    hpcdist,
    newest_arrays,
    run_script,
    summary,
)

long, soak = pytest.mark.long, pytest.mark.soak
RUNS = [run for _, run in found("runs/*", [THIRD]) if "torch" not in run]
# transformer.py learns Python's language reference, which differs between versions of Python.
same_text = pytest.mark.skipif(
    sha256("".join(topics.values()).encode()).hexdigest()[:16] != "37d06970fc926e60",
    reason="the losses were recorded with the language reference of Python 3.11.7",
)


@pytest.fixture(autouse=True)
def release_files(stored):
    stored(THIRD)


def shell(command, **environment):
    return pages.run(command, Path.cwd(), environment)


def serve(client):
    """Run a client of a controller service that has islands of 2 hosts and 1."""
    islands = " ".join(f"timeout 100 hpcdist run -n {ranks} -- hpcdist controller attach &" for ranks in (2, 1))
    start = f"timeout 100 hpcdist controller start & {islands}"
    shell(f"{start} timeout 90 {client}; code=$?; hpcdist controller stop; wait; exit $code", HPCDIST_INTERFACE="lo")


@pytest.mark.parametrize("run", RUNS)
def test_evaluation_gives_the_scores_of_the_run(run):
    check_evaluation(run)


def test_a_data_function_that_rounds_differently_is_scored_with_a_warning():
    code = Path("numpy_model.py")
    rounding = "\nexact = data\ndata = lambda: [(x, y * (1 + 1e-6)) for x, y in exact()]\n"
    code.write_text(code.read_text() + rounding)
    output = hpcdist("evaluate", "runs/numpy", "--model", "numpy_model.py:Line", "--data", "numpy_model.py:data")
    assert "warning: numpy_model.py:data returns other samples than in training" in output
    assert f"test loss {summary('runs/numpy')['test_loss']:.4f}" in output


def test_evaluation_matches_columns_and_classes_by_name():
    loss, accuracy = evaluate("runs/scaled-csv", "--data", "sources/reordered.csv")
    check_recorded("sources/reordered.csv", 1e-3, loss=loss, accuracy=accuracy)


@pytest.mark.parametrize("ranks", [1, pytest.param(3, marks=soak)])
@pytest.mark.parametrize("run", ["runs/numpy", "runs/pp-split", "runs/scaled-csv", "runs/scaled-pixels"])
def test_runs_resume_on_another_number_of_ranks(run, ranks):
    check_resume(run, ranks, pp=1)


@pytest.mark.parametrize(
    "run", [pytest.param(run, marks=long if run in ("runs/diloco-scaled", "runs/pp-codec") else soak) for run in RUNS]
)
def test_runs_resume_on_their_own_number_of_ranks(run):
    check_resume(run, summary(run)["execution"]["ranks"], is_corrected=run == "runs/diloco-scaled")


@soak
@pytest.mark.parametrize("run", RUNS)
def test_config_files_train_the_same_model(run):
    check_rerun(run)


@soak
def test_a_decision_log_is_replayed():
    shell("hpcdist run -n 2 -- hpcdist train --replay runs/diloco-scaled/decisions.jsonl --out replayed")
    assert summary("replayed")["test_loss"] == pytest.approx(summary("runs/diloco-scaled")["test_loss"], rel=1e-3)


@pytest.mark.parametrize(("source", "file"), [("table.csv", "table.h5"), ("pixels.npz", "pixels.h5")])
def test_a_new_import_splits_and_numbers_the_samples_as_the_release_did(source, file):
    hpcdist("data", "import", f"sources/{source}", "-o", file)
    run_script("data.py", "check", file)
    with h5py.File(f"data/{file}", locking=False) as old, h5py.File(file, locking=False) as new:
        for name in ("train/x", "train/y", "test/x", "test/y"):
            assert np.array_equal(old[name], new[name]), name
        for name in {"names", "columns", "classes"} & set(old.attrs):
            assert np.array_equal(old.attrs[name], new.attrs[name]), name


@pytest.mark.parametrize(
    ("kind", "ranks"),
    [("nested", 1), ("sharded", 1), pytest.param("per-rank", 2, marks=long), pytest.param("sharded", 3, marks=soak)],
)
def test_store_checkpoints_are_restored_and_continued(kind, ranks):
    if ranks == 1:
        run_script("store.py", "go-on", f"store/{kind}")
    else:
        shell(f"hpcdist run -n {ranks} -- python -m mpi4py store.py go-on store/{kind}")
    assert "step-00000003" in hpcdist("checkpoint", "verify", "--all", f"store/{kind}")


@pytest.mark.parametrize("nbytes", ["1KiB", "1GiB"])
@pytest.mark.parametrize("topology", ["fitted", "by-hand"])
def test_topology_files_give_their_predictions(topology, nbytes):
    collective = f"--collective allreduce -n 32 --nbytes {nbytes} --library nccl"
    check_prediction(f"{topology}-{nbytes}", f"--topology simulator/{topology}.toml {collective}")


def test_a_model_file_gives_its_prediction():
    check_prediction("model", "--model simulator/model.toml --dp 2 --ep 4 --pp 2 --topology simulator/by-hand.toml")


def test_a_log_is_normal_for_the_topology_that_was_fitted_to_it():
    hpcdist("analyze", "simulator/all_reduce.log", "--topology", "simulator/fitted.toml", code=0)


def test_a_sweep_of_library_algorithms_is_exported():
    hpcdist("export", "sweeps/library.json", "--format", "openmpi-classic", "-o", "rules.conf")
    assert Path("rules.conf").read_text()


@same_text
@pytest.mark.parametrize("way", [pytest.param("spmd", marks=soak), pytest.param("pipeline", marks=long)])
def test_the_transformer_resumes(way):
    program = f"python transformer.py {way} --steps 8 --every 4 --checkpoints controller/transformer --losses losses"
    if way == "spmd":
        shell(f"hpcdist run -n 2 -- {program}")
    else:
        serve(program)
    weights = newest_arrays("controller/transformer")["weights"]
    check_recorded("controller/transformer", 1e-3, losses=np.loadtxt("losses"), weights=weights[::7])


@soak
def test_a_client_of_the_controller_gets_the_results_that_it_asserts():
    serve("python client.py")
