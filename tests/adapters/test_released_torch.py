"""The PyTorch names, programs and files of the releases still work. tests/compat has the checks without PyTorch."""

import json
import runpy
from pathlib import Path

import h5py
import numpy as np
import pages
import pytest
from released import (
    ALL,
    THIRD,
    check_api,
    check_evaluation,
    check_out,
    check_rerun,
    check_resume,
    copy_files,
    hpcdist,
    lines,
    old_names_allowed,
    run_example_programs,
    run_page,
    run_script,
    summary,
)

torch = pytest.importorskip("torch")

RUNS = ["runs/torch", "runs/torch-tied-pp"]
soak = pytest.mark.soak


@pytest.fixture
def release_files(tmp_path, monkeypatch):
    copy_files(THIRD, tmp_path, monkeypatch)


@old_names_allowed
def test_the_adapters_take_their_old_arguments():
    api = [line for release in ALL for line in lines(release, "api.txt") if line.startswith("hpcdist.adapters.")]
    assert api
    check_api(api)


@pytest.mark.parametrize("run", RUNS)
def test_evaluation_gives_the_scores_of_the_run(release_files, run):
    check_evaluation(run)


@pytest.mark.parametrize("run", ["runs/torch", pytest.param("runs/torch-tied-pp", marks=soak)])
def test_runs_resume_on_their_own_number_of_ranks(release_files, run):
    check_resume(run, 2)


@pytest.mark.parametrize("ranks", [1, pytest.param(3, marks=soak)])
def test_a_pipeline_with_tied_weights_resumes_as_one_stage(release_files, ranks):
    check_resume("runs/torch-tied-pp", ranks, pp=1)


@soak
@pytest.mark.parametrize("run", RUNS)
def test_config_files_train_the_same_model(release_files, run):
    check_rerun(run)


def test_state_dicts_are_restored_and_continued(release_files):
    run_script("store.py", "go-on", "store/torch")
    assert "step-00000003" in hpcdist("checkpoint", "verify", "--all", "store/torch")


def test_an_export_gives_the_test_loss_of_the_run_in_plain_pytorch(release_files):
    from safetensors.torch import load_file

    hpcdist("checkpoint", "export", "runs/torch/checkpoints", "model.safetensors")
    model = runpy.run_path("torch_model.py")["cnn"]((8, 8), 4).eval()
    model.load_state_dict(load_file("model.safetensors"))
    manifest = json.loads(Path("runs/torch/checkpoints/step-00000008/manifest.json").read_text())["manifest"]
    scaling = manifest["facts"]["input_scaling"]
    with h5py.File("data/pixels.h5", locking=False) as data:
        x, y = (data["test/x"][()] - np.array(scaling["offset"])) * scaling["factor"], data["test/y"][()]
    loss = torch.nn.functional.cross_entropy(model(torch.tensor(x).float()), torch.tensor(y).long())
    assert loss.item() == pytest.approx(summary("runs/torch")["test_loss"], rel=1e-4)


@soak
@pytest.mark.limit(900)
def test_every_pytorch_example_in_the_manual_runs(tmp_path):
    tree = check_out(THIRD, tmp_path / "release")
    found = [page for page in (tree / "README.md", *tree.glob("docs/*.md")) if any(pages.commands(page, "torch"))]
    assert found
    for number, page in enumerate(found):
        run_page(tree, page, tmp_path / str(number), "torch")


@soak
@pytest.mark.limit(900)
def test_the_example_programs_run_with_their_documented_commands(tmp_path):
    run_example_programs(list(check_out(THIRD, tmp_path / "release").glob("jobscripts/torch_*.py")), tmp_path)
