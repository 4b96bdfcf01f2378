"""Programs and command lines written for a release still run."""

import os
import subprocess
import sys

import numpy as np
import pytest
from click.testing import CliRunner
from mpi4py import MPI
from support import pages
from support.released import FIRST, RELEASES, SECOND, THIRD, check_out
from support.training import draw_nothing

from hpcdist import models
from hpcdist.cli import old_programs
from hpcdist.cli.main import main
from hpcdist.compat.deprecation import HpcdistDeprecationWarning
from hpcdist.device import paths
from hpcdist.train import run as life_cycle
from hpcdist.train.output.log import read
from hpcdist.train.settings import config
from hpcdist.train.step.trainer import Trainer

RUN = f"{sys.executable} -m hpcdist run -n 1"


@pytest.mark.sampled
@pytest.mark.long
@pytest.mark.limit(600)
@pytest.mark.parametrize("release", [FIRST, SECOND, THIRD])
def test_documented_examples_run(stored, release):
    page, folder = RELEASES / release / "examples.md", stored(release)
    pages.prepare(page, folder)
    pages.check(page, folder)


@pytest.mark.soak
@pytest.mark.limit(1800)
def test_every_example_in_the_readme_pages_of_the_second_release_runs(tmp_path):
    """`make release-behaviour` runs the manuals of later releases."""
    tree = check_out(SECOND, tmp_path / "release")
    readmes = [tree / "README.md", *sorted(tree.glob("hpcdist/**/README.md"))]
    with_examples = [page for page in readmes if any(pages.commands(page))]
    assert len(with_examples) > 15
    for number, page in enumerate(with_examples):
        folder = tmp_path / str(number)
        folder.mkdir()
        pages.prepare(page, folder)
        (folder / "jobscripts").unlink()
        (folder / "jobscripts").symlink_to(tree / "jobscripts")
        for command in pages.standalone_commands(page):
            pages.run(command, folder)
        if (folder / "snippets.py").exists():
            pages.run("hpcdist run -n 2 -- python snippets.py", folder)


def test_the_trainer_has_its_old_methods():
    assert (Trainer.arrays, Trainer.facts, Trainer.go_on) == (
        Trainer.state_dict,
        Trainer.metadata,
        Trainer.load_state_dict,
    )


def old_softmax(**methods):
    """Return a model class as release ccea8a9 defined them."""

    def construct(self, sample_shape, classes):
        self.shapes = {"weight": (int(np.prod(sample_shape)), classes), "bias": (classes,)}

    def forward(self, weights, x):
        flat = x.reshape(len(x), -1)
        return [flat, flat @ weights["weight"] + weights["bias"]]

    def backward(self, weights, activations, delta, gradients):
        np.matmul(activations[0].T, delta, out=gradients["weight"])
        np.sum(delta, axis=0, out=gradients["bias"])

    with pytest.warns(HpcdistDeprecationWarning, match="use Model"):
        return type(
            "Old", (models.Model,), {"__init__": construct, "forward": forward, "backward": backward, **methods}
        )


def test_an_old_model_subclass_computes_what_the_built_in_model_does():
    old, new = old_softmax()((4,), 3), models.Softmax((4,), 3)
    x, y = np.random.default_rng(0).normal(size=(5, 4)).astype(np.float32), np.arange(5) % 3
    parameters, gradients, ready = old.initialize(1), np.empty((2, old.size), np.float32), []
    assert old.loss(parameters, x, y) == new.loss(parameters, x, y)
    old.loss_and_gradient(parameters, x, y, gradients[0], ready=ready.append)
    new.loss_and_gradient(parameters, x, y, gradients[1])
    assert np.array_equal(*gradients)
    assert ready == ["bias", "weight"]


def test_an_old_model_subclass_with_old_overrides_is_trained(tmp_path, monkeypatch):
    overriding = old_softmax(
        initialize=lambda self, seed: models.Model.initialize(self, seed),
        loss_and_gradient=lambda self, w, x, y, gradient: models.Model.loss_and_gradient(self, w, x, y, gradient),
    )
    monkeypatch.setitem(models.MODELS, "old", overriding)
    draw_nothing(monkeypatch)
    data = str(RELEASES / FIRST / "data/own.h5")
    for name in ("old", "softmax"):
        life_cycle.train(MPI.COMM_SELF, {"model": name, "data": data, "epochs": 2, "out": str(tmp_path / name)})
    old, new = ([row.loss for row in read(tmp_path / name / "log.csv")] for name in ("old", "softmax"))
    assert old == new


def test_backward_takes_its_old_keyword():
    model = models.Softmax((2,), 2)
    weights, gradients = ({name: np.ones(shape) for name, shape in model.shapes.items()} for _ in range(2))
    _, kept = model.forward(weights, np.ones((3, 2)))
    with pytest.warns(HpcdistDeprecationWarning, match="activations"):
        model.backward(weights, activations=kept, delta=np.ones((3, 2)), gradients=gradients)
    assert (gradients["bias"] == 3).all()


def test_the_module_plan_can_be_called_as_the_function_it_replaced():
    from hpcdist.collectives import plan

    with pytest.warns(HpcdistDeprecationWarning, match=r"use hpcdist\.collectives\.calls\.plan"):
        made = plan(MPI.COMM_SELF, np.ones(3), algorithm="ring")
    assert made.algorithm == "ring"
    with pytest.warns(HpcdistDeprecationWarning, match=r"use Plan\.in_background"):
        assert made.left is False
    made.close()


def test_the_path_direct_means_peer(monkeypatch):
    monkeypatch.setenv("HPCDIST_PATH", "direct")
    option = next(each for each in main.get_command(None, "sweep").params if each.name == "path")
    for given in (
        lambda: paths.asked_for("auto"),
        lambda: paths.asked_for("direct"),
        lambda: config.Config(device="cuda", path="direct").path,
        lambda: option.type.convert("direct", option, None)[0],
    ):
        with pytest.warns(HpcdistDeprecationWarning, match="use 'peer'"):
            assert given() == "peer"


@pytest.mark.parametrize(
    ("program", "old", "new"),
    [
        ("bench", "--out o --peers Gloo node --ranks 2", "bench node --ranks 2 --out o --peers Gloo"),
        ("bench", "--out o --peers Gloo table", "bench table --out o"),
        ("kernels", "--max-bytes 4MiB --out k", "bench kernels --sizes 1048576,4194304 --out k --json k.json"),
        ("device", "--paths direct --ranks 2 --out g", "bench gpu --paths peer --ranks 2 --out g --json g.json"),
        ("overhead", "--rounds 8 --out c/o", "bench overhead --rounds 8 --out c/o --json c/o.json"),
        ("checkpoints", "--scratch .", "bench checkpoints --scratch ."),
        ("crash", "--trials 3", "bench crash --trials 3"),
    ],
)
def test_old_programs_translate_their_flags(program, old, new, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["old"])
    monkeypatch.setattr(main, "main", lambda words, prog_name: sys.exit(0))
    with pytest.warns(HpcdistDeprecationWarning):
        assert CliRunner().invoke(getattr(old_programs, program), old.split()).exit_code == 0
    assert sys.argv[1:] == new.split()
    bench = main.get_command(None, "bench")
    bench.get_command(None, sys.argv[2]).make_context("accepted", sys.argv[3:])


@pytest.mark.parametrize(
    ("shell", "script", "printed", "warns"),
    [
        ("bash", f"{RUN} cat < lines; true", "one two", False),
        ("sh", f"{RUN} cat < lines; true", "one two", False),
        ("sh", f"cat lines | {RUN} cat", "one two", False),
        ("sh", f"while read line; do echo $line; {RUN} cat; done < lines", "one two", False),
        ("sh", f"cat lines | while read line; do echo $line; {RUN} cat; done", "one two", True),
        ("sh", f"{RUN} --no-stdin cat < lines", "", False),
    ],
)
def test_run_passes_on_redirected_input_but_not_that_of_a_loop(tmp_path, shell, script, printed, warns):
    (tmp_path / "lines").write_text("one\ntwo\n")
    outside = {name: value for name, value in os.environ.items() if not name.startswith("PMI")}
    done = subprocess.run([shell, "-c", script], cwd=tmp_path, env=outside, capture_output=True, text=True, timeout=60)
    assert done.stdout.split() == printed.split(), done.stderr
    assert ("--stdin" in done.stderr) == warns


@pytest.mark.long
@pytest.mark.parametrize("script", sorted(RELEASES.with_name("habits").glob("*.py")), ids=lambda path: path.stem)
def test_scripts_for_earlier_releases_pass_their_own_checks(script, tmp_path):
    if script.stem.startswith("torch_"):
        pytest.importorskip("torch")
    pages.run(f"{RUN} -- python {script}", tmp_path)
