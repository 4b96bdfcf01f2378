"""A launch never replaces the settings or the log of another run in its output directory."""

import json
import shutil
import tomllib
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from run_folders import files, killed_after
from support.training import rows, summary
from train_commands import folder, hpcdist

from hpcdist.checkpoint import committed, inspect
from hpcdist.train.resuming import reduction_order

__all__ = ["folder"]  # fixtures

FIRST = "--data tiny.npz --model softmax --optimizer adam --batch 16 --epochs 1"


@pytest.fixture(autouse=True)
def tiny_dataset(folder):
    np.savez("tiny.npz", x=np.random.default_rng(0).normal(size=(60, 3)), y=np.arange(60) % 2)


def train(line, code=0):
    return hpcdist(f"train {line}", code=code)


def without_checkpoint(is_complete):
    """Leave a run that was killed before its first checkpoint, or one that a release has completed."""
    with nullcontext() if is_complete else killed_after(2):
        train(FIRST)
    shutil.rmtree("run/checkpoints")


@pytest.mark.parametrize("flags", [FIRST, "", "--checkpoint-every 3"])
def test_killed_run_starts_again_with_its_own_settings(flags):
    without_checkpoint(is_complete=False)
    log = rows(Path("run"))
    assert "starting from the beginning" in train(f"{flags} --resume auto")
    assert rows(Path("run"))[:-1] == log
    assert not Path("run/previous-1").exists()


@pytest.mark.parametrize("is_complete", [False, True])
def test_other_settings_start_a_new_run_without_a_checkpoint(is_complete):
    without_checkpoint(is_complete)
    before = files("run")
    assert "the earlier one had --batch 16, not 8\n" in train("--batch 8 --resume auto")
    assert files("run/previous-1") == before
    assert summary()["steps"] == 6


@pytest.mark.parametrize(
    "change", ["--learning-rate 0.5", "--optimizer sgd", "--seed 1 --epochs 3", "--epochs 1", "--task regression"]
)
def test_rerun_with_other_settings_trains_as_in_an_empty_directory(change):
    train(f"{FIRST} --epochs 2 --resume auto")
    first = rows(Path("run"))
    for out in ("run", "empty"):
        train(f"{FIRST} --epochs 2 --resume auto {change} --out {out}")
    assert summary()["resumed_from"] == 0
    assert summary()["test_loss"] == summary("empty")["test_loss"]
    assert rows(Path("run/previous-1")) == first
    assert committed(Path("run/previous-1/checkpoints"))


@pytest.mark.parametrize("change", ["", "--task classification", "--epochs 2 --learning-rate 0.5"])
def test_same_or_longer_run_resumes_from_the_final_checkpoint(change):
    train(FIRST)
    train(f"{FIRST} --resume auto {change}")
    assert summary()["resumed_from"] == 3


@pytest.mark.parametrize("mode", ["never", "auto"])
def test_runs_share_a_checkpoint_directory_and_continue_from_their_own_ends(mode):
    rates = "0.1", "0.2", "0.3"
    common = f"{FIRST} --lr-schedule constant --checkpoint-every 1"
    for rate in rates:
        train(f"{common} --checkpoint-dir saved --resume {mode} --learning-rate {rate} --out {rate}")
    for rate in rates:
        assert f"test loss {summary(rate)['test_loss']:.4f}" in hpcdist(f"evaluate {rate}")
        train(f"--checkpoint-dir saved --resume auto --epochs 2 --out {rate}")
        train(f"{common} --epochs 2 --learning-rate {rate} --out whole")
        assert summary(rate)["resumed_from"] == 3
        assert rows(Path(rate)) == rows(Path("whole"))


def test_code_that_only_the_stored_settings_name_is_not_run():
    without_checkpoint(is_complete=False)
    Path("trap.py").write_text("open('executed', 'w')")
    settings = Path("run/config.toml")
    settings.write_text(settings.read_text().replace('"softmax"', '"trap.py:make"'))
    assert "add --model trap.py:make" in train("--resume auto", code=2)
    assert not Path("executed").exists()


@pytest.mark.parametrize("place", ["", "--checkpoint-dir saved"])
def test_second_run_moves_a_complete_one_aside(place):
    for seed in range(3):
        train(f"{FIRST} {place} --seed {seed}")
    before = files("run")
    assert "would be moved to run/previous-3" in train(f"{FIRST} {place} --dry-run")
    assert files("run") == before
    for seed, run in enumerate(map(Path, ["run/previous-1", "run/previous-2"])):
        (checkpoint,) = committed(run / "checkpoints")
        assert inspect(checkpoint).metadata["configuration"]["seed"] == seed
        assert tomllib.loads((run / "config.toml").read_text())["seed"] == seed
        assert json.loads((run / "summary.json").read_text())["steps"] == len(rows(run))


def test_checkpoints_of_another_run_are_not_moved_with_a_complete_one():
    without_checkpoint(is_complete=True)
    train(f"{FIRST} --seed 1 --out other --checkpoint-dir run/checkpoints")
    assert "holds checkpoints of a run that went further" in train(FIRST, code=1)


def test_run_that_is_resumed_by_path_stays_in_place():
    train(FIRST)
    (last,) = committed(Path("run/checkpoints"))
    for out in ("tuned", "tuned", "run"):
        train(f"--epochs 2 --out {out} --resume {last}")
    assert [*Path().glob("*/previous-*")] == []


def test_directories_of_two_runs_are_not_mixed():
    train(FIRST)
    train(f"{FIRST} --learning-rate 0.5 --out other")
    before = files("run")
    assert "does not belong to the run in run" in train("--resume auto --checkpoint-dir other/checkpoints", code=1)
    assert "--checkpoint-dir run/checkpoints" in train("--resume auto --checkpoint-dir empty", code=1)
    assert files("run") == before
    shutil.move("run/checkpoints", "moved")
    assert "resumed from moved/" in train("--resume auto --checkpoint-dir moved --epochs 2")


def test_note_on_other_ranks_promises_equal_results_only_if_the_split_does_not_matter():
    train(FIRST)
    checkpoint = inspect(committed(Path("run/checkpoints"))[-1])
    used = replace(reduction_order.stored_execution(checkpoint), ranks=2)
    assert "match up to rounding" in reduction_order.placement_notes(checkpoint, used, (0, 0))[0]
    assert "results will differ" in reduction_order.placement_notes(checkpoint, used, (0, 0), True)[0]


LINE = """
import numpy as np
class Model:
    parameters = {name: np.zeros(WIDTH) for name in "ab"}
    def loss_and_gradients(self, weights, x, y):
        return 1.0, {name: np.ones(WIDTH) for name in "ab"}
def data():
    return [(x, x.sum()) for x in np.ones((40, 2))]
"""
OWN = "--data line.py:data --batch 8 --checkpoint-every 2 --resume auto"


@pytest.fixture
def own_run():
    Path("line.py").write_text(f"WIDTH = 2{LINE}")
    shutil.copy("line.py", "mine.py")
    train(f"{OWN} --model mine.py:Model --epochs 1")


@pytest.mark.usefixtures("own_run")
def test_changed_model_is_refused_with_the_arrays_that_differ():
    Path("wider.py").write_text(f"WIDTH = 3{LINE}")
    output = train(f"{OWN} --model wider.py:Model --epochs 2", code=1)
    assert "parameters/a is <f4 [2] there and <f4 [3] here" in output
    assert ", and 1 more; " in output


@pytest.mark.parametrize(
    ("place", "advice", "elsewhere"),
    [
        ("", "--out\n", "--out new"),
        ("--checkpoint-dir a", "--out and --checkpoint-dir\n", "--out new --checkpoint-dir b"),
    ],
)
@pytest.mark.parametrize("change", ["--resume auto --seed 9", "--resume never"])
def test_advice_of_a_refusal_starts_a_new_run(place, advice, elsewhere, change):
    with killed_after(2):
        train(f"{FIRST} --checkpoint-every 2 --checkpoint-mode wait {place}")
    assert f"start a new run in another {advice}" in train(f"{FIRST} {place} {change}", code=1)
    train(f"{FIRST} {change} {elsewhere}")


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_missing_data_of_the_run_is_named(has_checkpoint):
    train(FIRST) if has_checkpoint else without_checkpoint(is_complete=False)
    Path("tiny.npz").rename("moved.npz")
    assert "needs tiny.npz, which was not found; pass its location with --data" in train("--resume auto", code=1)


@pytest.mark.parametrize(
    ("first", "second", "every", "mtbf"),
    [
        ("", "", 500, 0),
        ("--checkpoint-every 2", "", 2, 0),
        ("--checkpoint-mtbf 24", "", 0, 24),
        ("--checkpoint-mtbf 24", "--checkpoint-every 2", 2, 0),
        ("--checkpoint-every 2", "--checkpoint-mtbf 24", 0, 24),
        ("--checkpoint-every 2", "--out new", 500, 0),
    ],
)
def test_fallback_gives_way_to_flags_and_to_the_resumed_run(first, second, every, mtbf):
    train(f"{FIRST} {first}")
    train(f"{FIRST} --epochs 2 --resume auto --fallback checkpoint-every=500 {second}")
    settings = tomllib.loads(Path("new" if "--out" in second else "run", "config.toml").read_text())
    assert (settings["checkpoint_every"], settings["checkpoint_mtbf"]) == (every, mtbf)


def test_fallback_takes_no_code_from_the_stored_settings():
    without_checkpoint(is_complete=False)
    Path("trap.py").write_text("open('executed', 'w')")
    settings = Path("run/config.toml")
    settings.write_text(settings.read_text().replace('"softmax"', '"trap.py:make"'))
    train('--resume auto --fallback model="softmax"')
    assert not Path("executed").exists()


def test_out_that_overrides_the_one_of_a_run_to_resume_gets_a_note():
    train(FIRST)
    assert "to continue the run in run, pass it as --out" in train("--config run/config.toml --resume auto --out new")
    assert "overrides" not in train("--config run/config.toml --resume auto --out ./run/")
