"""Training on what users bring: unscaled features, config files, odd file names, and files that name code."""

import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from support.pages import ROOT
from support.training import summary
from train_commands import folder, hpcdist

from hpcdist import checkpoint
from hpcdist.checkpoint.layout import canonical, digest
from hpcdist.train.settings import config_file
from hpcdist.train.settings.config import ConfigError

__all__ = ["folder"]  # fixtures

FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
RELEASED = ROOT / "tests" / "compat" / "releases" / "89905e5"
TRAP = "from pathlib import Path\nimport hpcdist\nPath('executed').touch()\nmine = hpcdist.algorithms.ring\n"


def save_pixels(name="pixels.npz", brightness=0):
    """Write bright, noisy 8 x 8 images whose class is the darker one of four bands."""
    generator = np.random.default_rng(0)
    y = generator.integers(4, size=1000)
    x = generator.integers(120, 200, size=(1000, 8, 8)) - 60 * (np.arange(8)[:, None] // 2 == y[:, None, None])
    np.savez(name, x=(x + brightness).astype(np.uint8), y=y)


def edit_facts(path, change):
    outer = json.loads((path / "manifest.json").read_text())
    change(outer["manifest"]["facts"])
    outer["digest"] = digest(canonical(outer["manifest"]))
    (path / "manifest.json").write_text(json.dumps(outer))


# --- scaling ---


def test_pixels_are_scaled_with_a_note_and_learned():
    save_pixels()
    printed = hpcdist("train --data pixels.npz --epochs 4")
    assert re.search(r"note: features are scaled as \(x - 144\.\d\) / 255", printed)
    assert "warning" not in printed
    assert summary()["test_accuracy"] > 0.95


def test_unscaled_pixels_do_not_learn_and_the_warning_says_why():
    save_pixels()
    printed = hpcdist("train --data pixels.npz --epochs 4 --preprocess none")
    assert "unscaled features (--preprocess none)" in printed
    assert summary()["notes"][0].startswith("warning:")


def test_a_run_on_noise_warns_that_it_is_at_chance_level():
    generator = np.random.default_rng(0)
    rows = [f"{row},{generator.normal():.3f},{generator.normal():.3f},{row // 500}" for row in range(1000)]
    Path("noise.csv").write_text("\n".join([",a,b,label", *rows]))  # the index alone would give the label away
    printed = hpcdist("train --data noise.csv --epochs 2")
    assert "note: left out column 0, which counts the rows" in printed
    assert "is at chance level" in printed


def test_resume_and_evaluate_use_the_stored_scaling():
    save_pixels()
    train = "train --data pixels.npz --lr-schedule constant --checkpoint-every 25 --resume auto"
    hpcdist(train, "--epochs", "2", "--out", "straight")
    hpcdist(train, "--epochs", "1")
    assert "as in the checkpoint" in hpcdist(train, "--epochs", "2")
    hpcdist("checkpoint compare straight/checkpoints run/checkpoints")
    assert f"test loss {summary()['test_loss']:.4f}" in hpcdist("evaluate run/checkpoints")
    assert json.loads(Path("run/checkpoints/step-00000050/manifest.json").read_text())["format"] == 8

    save_pixels("brighter.npz", brightness=50)  # a scaling fitted to this file would hide the difference
    assert f"test loss {summary()['test_loss']:.4f}" not in hpcdist("evaluate run/checkpoints --data brighter.npz")
    from_the_end = "--resume run/checkpoints/step-00000050 --epochs 3 --preprocess none"
    assert "preprocess 'auto' -> 'none'" in hpcdist(f"{train} {from_the_end}", code=1)


def test_a_run_of_an_earlier_release_keeps_its_columns_and_stays_unscaled():
    rows = [f"{row},{100 + row % 7},{row % 2}" for row in range(100)]
    Path("t.csv").write_text("\n".join([",a,kind", *rows]))
    train = "train --data t.csv --model softmax --lr-schedule constant --checkpoint-every 3 --resume auto"
    hpcdist(train, "--epochs", "2", "--preprocess", "none", "--out", "straight")
    hpcdist(train, "--epochs", "1", "--preprocess", "none")
    edit_facts(Path("run/checkpoints/step-00000003"), lambda facts: facts["configuration"].pop("preprocess"))
    edit_facts(Path("run/checkpoints/step-00000003"), lambda facts: facts["data"].pop("encoding"))
    shutil.rmtree("cache")
    assert "is scaled" not in hpcdist(train, "--epochs", "2")
    hpcdist("checkpoint compare straight/checkpoints run/checkpoints")
    assert checkpoint.newest(Path("run/checkpoints"))[0].manifest.arrays["parameters/weight"].shape == (2, 2)


def test_evaluate_matches_the_labels_of_another_file_by_name():
    def write(name, kinds):
        rows = [f"{['ant', 'bee', 'cat'].index(kind) - 1}.5,0.5,{kind}" for kind in kinds * 100]
        Path(name).write_text("\n".join(["a,b,label", *rows]))

    write("all.csv", ["ant", "bee", "cat"])
    write("some.csv", ["bee", "cat"])  # their classes are 0 and 1 here, but 1 and 2 for the model
    hpcdist("train --data all.csv --epochs 20 --warmup 2 --checkpoint-every 999")
    assert "test accuracy 100.00 %" in hpcdist("evaluate run/checkpoints --data some.csv")
    Path("other.csv").write_text(Path("all.csv").read_text().replace("cat", "cats"))
    assert "the label 'cats' is not one of the model's" in hpcdist("evaluate run/checkpoints --data other.csv", code=1)


def write_two_columns(name, header, swapped=False):
    rows = [["0.5", "900.5", "0"], ["9.5", "100.5", "1"]] * 50
    Path(name).write_text("\n".join([header, *(f"{b},{a},{y}" if swapped else f"{a},{b},{y}" for a, b, y in rows)]))


def test_evaluate_matches_the_columns_of_another_file_by_name():
    write_two_columns("train.csv", "u,v,label")
    write_two_columns("swapped.csv", "V,u,label", swapped=True)
    write_two_columns("renamed.csv", "u,w,label", swapped=True)
    hpcdist("train --data train.csv --epochs 20 --warmup 2 --checkpoint-every 999")
    swapped = hpcdist("evaluate run --data swapped.csv")
    assert "test accuracy 100.00 %" in swapped
    assert "warning" not in swapped
    assert re.search("'w'.*'v'|'v'.*'w'", hpcdist("evaluate run --data renamed.csv", code=1))


def test_evaluate_applies_the_statistics_of_the_training_import():
    write_two_columns("raw.csv", "u,v,label")
    hpcdist("data import raw.csv -o scaled.h5 --standardise")
    hpcdist("train --data scaled.h5 --epochs 2 --warmup 2 --checkpoint-every 999")
    assert "warning" not in hpcdist("evaluate run --data scaled.h5")
    assert hpcdist("evaluate run --data raw.csv") == hpcdist("evaluate run").replace("scaled.h5", "raw.csv")
    hpcdist("data import raw.csv -o raw.h5")
    assert hpcdist("evaluate run --data raw.h5").endswith(hpcdist("evaluate run").replace("scaled.h5", "raw.h5"))


@pytest.mark.parametrize("path", ["run", "run/checkpoints"])
def test_evaluate_says_that_a_run_has_no_checkpoint(path):
    write_two_columns("train.csv", "u,v,label")
    hpcdist("train --data train.csv --epochs 2 --warmup 2")
    shutil.rmtree("run/checkpoints")
    assert "run has no checkpoint" in hpcdist("evaluate", path, code=1)


def test_a_refused_table_leaves_nothing_behind():
    Path("broken.csv").write_text("a,b,label\n1,2,0\n3,4\n5,6,1\n")
    assert "line 3" in hpcdist("train --data broken.csv", code=1)
    assert sorted(map(str, Path().rglob("*"))) == ["broken.csv", "cache", "cache/hpcdist"]  # made private beforehand


def test_token_ids_are_not_scaled():
    x = np.random.default_rng(0).integers(50, size=(200, 4))
    np.savez("tokens.npz", x=x, y=np.arange(200) % 50)
    for model in ("characters", "transformer"):
        assert "is scaled" not in hpcdist(f"train --data tokens.npz --model {model} --dry-run")


@pytest.mark.soak
@pytest.mark.skipif(not FASHION_MNIST.exists(), reason="needs Debian's package dataset-fashion-mnist")
def test_fashion_mnist_as_debian_ships_it_reaches_86_percent():
    hpcdist(f"train --data {FASHION_MNIST} --epochs 3")
    assert summary()["test_accuracy"] >= 0.86


# --- data never runs code ---


@pytest.fixture
def trained():
    """A checkpoint of the built-in ring, and a Python file that leaves a trace when it is executed."""
    Path("trap.py").write_text(TRAP)
    save_pixels()
    hpcdist("train --data pixels.npz --epochs 1 --checkpoint-every 25 --algorithm ring")
    return Path("run/checkpoints/step-00000025")


def test_a_checkpoint_that_names_a_python_file_does_not_run_it(trained):
    edit_facts(trained, lambda facts: facts["configuration"].update(algorithm="trap.py:mine"))
    hpcdist("evaluate run/checkpoints")
    for flags in ("", "--dry-run"):
        assert "add --algorithm trap.py:mine" in hpcdist(f"train --resume auto --epochs 2 {flags}", code=2)
    hpcdist("train --resume auto --epochs 2 --algorithm tree --dry-run")
    assert not Path("executed").exists()
    hpcdist("train --resume auto --epochs 2 --algorithm trap.py:mine")
    assert Path("executed").exists()


def test_a_checkpoint_whose_stored_plan_names_a_python_file_does_not_run_it(trained):
    edit_facts(trained, lambda facts: facts["execution"].update(plans=[["trap.py:mine@0123", 0]]))
    hpcdist("train --resume auto --epochs 2")
    assert not Path("executed").exists()


def test_a_replay_log_that_names_a_python_file_does_not_run_it():
    Path("trap.py").write_text(TRAP)
    head, *rest = (RELEASED / "runs/diloco/decisions.jsonl").read_text().splitlines()
    Path("log.jsonl").write_text("\n".join([head.replace('"algorithm": "auto"', '"algorithm": "trap.py:mine"'), *rest]))
    assert "never runs code that only a data file names" in hpcdist("train --replay log.jsonl", code=2)
    assert not Path("executed").exists()


# --- text ---


@pytest.mark.parametrize("name", ["set[v2].npz", "x[/b]/a.npz", ":smile:$x$.npz"])
def test_a_file_name_is_printed_as_it_is(name):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    save_pixels(name)
    assert f"parameters on {name}:" in hpcdist("train --dry-run --data", name)


@pytest.mark.parametrize(
    ("content", "settings"),
    [
        ("epochs = 2\r\n".encode("utf-8-sig"), {"epochs": 2}),
        ("epochs = 2\rseed = 1".encode("utf-16"), {"epochs": 2, "seed": 1}),
        (b"[checkpoint]\nevery = 50\nkeep = 2", {"checkpoint_every": 50, "keep": 2}),
        (b"segment = 65536\nlr-schedule = 'steps'", {"segment": "65536", "policy": "steps"}),
    ],
)
def test_config_files_as_people_save_them(content, settings):
    Path("c.toml").write_bytes(content)
    assert config_file.read(Path("c.toml")) == settings


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("epochs = 2\n[train]\nepochs = 3", "epochs is given twice"),
        ("[data]\npath = 'mine.h5'", 'write name = "FILE" in it'),
        ("[checkpoint]\nevry = 5", r"unknown setting evry in \[checkpoint\]; did you mean checkpoint_every"),
        ("seed = 1\nepochs = = 2", "not valid TOML: .*line 2"),
        ("bucket-bytes = 'much'", "bucket_bytes: "),
        pytest.param("a = " + "[" * 100_000 + "]" * 100_000, "the TOML is nested too deeply", id="deep"),
    ],
)
def test_config_errors_name_the_file_and_the_key_or_line(text, message):
    Path("c.toml").write_text(text)
    with pytest.raises(ConfigError, match=rf"^c\.toml: .*{message}"):
        config_file.read(Path("c.toml"))
