"""What happens to a run's checkpoints and its best/ after an edit, a purge by age, or a new run in its folder."""

import json
import os
import time
from pathlib import Path

import pytest
from support.released import hpcdist

from hpcdist.checkpoint import committed, newest, read

CODE = """
import numpy as np

class Line:
    def __init__(self):
        self.parameters = {"w": np.zeros(1)}

    def loss_and_gradients(self, weights, x, y):
        error = x @ weights["w"] - y
        return (error**2).mean(), {"w": 2 * error @ x / len(x)}

def data():  # the validation loss is lowest after step 3
    return [(np.ones(1), 1.0)] * 64, [(np.ones(1), 0.3)] * 8, [(np.ones(1), 0.3)] * 8
"""
OWN = "--model mine.py:Line --data mine.py:data"
TRAIN = f"train {OWN} --out run --warmup 0 --optimizer sgd --learning-rate 0.05 --lr-schedule constant --batch 64"


@pytest.fixture(autouse=True)
def code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(CODE)


def train(options):
    return " ".join(hpcdist(*f"{TRAIN} {options}".split()).split())


def step_in(folder):
    return newest(folder)[0].step


@pytest.mark.long
def test_an_edit_keeps_the_best_checkpoint_even_when_its_score_is_beaten():
    train("--epochs 5")
    Path("mine.py").write_text(f"{CODE}\ndef unused(): pass\n")
    assert "was scored again by the edited code" in train("--epochs 6 --resume auto")
    assert step_in("run/best") == 3
    Path("mine.py").write_text(CODE.replace("(error**2)", "((error - 1) ** 2)"))
    train("--epochs 7 --resume auto")
    assert (step_in("run/best"), step_in("run/best/previous-1")) == (7, 3)


@pytest.mark.parametrize(("loss", "best"), [("(error**2 / 1e6)", 3), ("((error - 1) ** 2 + 100)", 7)])
@pytest.mark.parametrize("is_one_instance", [False, True])
def test_the_best_checkpoint_competes_with_its_score_under_the_edited_code(loss, best, is_one_instance):
    code = CODE + is_one_instance * "\nLINE = Line()\nLine = lambda: LINE\n"
    Path("mine.py").write_text(code)
    train("--epochs 5")
    Path("mine.py").write_text(code.replace("(error**2)", loss))
    train("--epochs 7 --resume auto")
    train("--epochs 7 --out whole")
    found, expected = (json.loads(Path(out, "summary.json").read_text()) for out in ("run", "whole"))
    assert step_in("run/best") == best
    assert (found["best"], found["test_loss"]) == (expected["best"], expected["test_loss"])


def test_an_old_best_checkpoint_is_reported_once_and_keeps_its_date():
    train("--epochs 5")
    date = int(time.time()) - 8 * 86400
    files = [*Path("run/best").glob("step-*/*")]
    for path in files:
        os.utime(path, (date, date))
    assert train("--epochs 8 --resume auto --checkpoint-every 1").count("run/best is 8 days old") == 1
    assert {path.stat().st_mtime for path in files} == {date}


@pytest.mark.parametrize("kept", [(), ("log.csv", "run.json")])
def test_a_run_resumes_after_its_old_files_are_purged(kept):
    train("--epochs 8 --out whole")
    train("--epochs 5 --checkpoint-every 1")
    last = committed("run/checkpoints")[-1]
    for path in [*Path("run").rglob("*")]:
        if path.is_file() and path.parent != last and path.name not in kept:
            path.unlink()
    assert f"resumed from {last}" in train("--epochs 8 --resume auto --checkpoint-every 1")
    found, expected = (read(newest(f"{out}/checkpoints")[0])["parameters/w"] for out in ("run", "whole"))
    assert found == expected


@pytest.mark.parametrize(
    "place", ["inside", pytest.param("flag", marks=pytest.mark.long), pytest.param("link", marks=pytest.mark.long)]
)
def test_a_run_that_is_moved_aside_takes_its_best_along_and_leaves_scratch_on_scratch(place):
    options = "--checkpoint-dir scratch" if place == "flag" else ""
    if place == "link":
        Path("run").mkdir()
        Path("scratch").mkdir()
        Path("run/checkpoints").symlink_to("../scratch")
    for epochs in (5, 2, 1):
        train(f"--epochs {epochs} {options}")
    assert [step_in(f"run/{folder}/best") for folder in ("previous-1", "previous-2", ".")] == [3, 2, 1]
    moved = newest("run/previous-1/checkpoints")[0]
    assert moved.path.resolve().is_relative_to(Path("run" if place == "inside" else "scratch").resolve())
    assert "of step 5" in hpcdist("evaluate", "run/previous-1", *OWN.split())
