"""A command's paths start where the command did, whatever the user's code does with the working directory."""

import re
import shlex
import sys

import h5py
import numpy as np
import pytest
from support.commands import run_in

pytestmark = pytest.mark.long

CODE = """
import os, pathlib
import numpy as np

def move(when):
    if when == os.environ["WHEN"]:
        os.chdir(pathlib.Path(__file__).with_name("elsewhere"))
    if os.getcwd().endswith("elsewhere"):
        assert open("own.txt").read() == "mine"

move("import")
if os.environ["WHEN"] == "import":
    assert os.path.exists("own.txt")

class Samples:
    def __len__(self):
        return 32

    def __getitem__(self, index):
        move("step")
        return np.float32([index % 2, 1]), index % 2

def data():
    move("call")
    return Samples(), Samples()

class Model:
    parameters = {"w": np.zeros((2, 2), np.float32)}

    def predict(self, weights, x):
        return x @ weights["w"]

    def loss_and_gradients(self, weights, x, y):
        move("step")
        error = self.predict(weights, x) - np.eye(2)[y]
        return (error**2).mean(), {"w": x.T @ error / len(x)}

def model():
    move("call")
    return Model()

def metric(outputs, targets):
    return (outputs.argmax(1) == targets).mean()

def schedule(size):
    from hpcdist import Rows, Schedule, Step
    move("call")
    others = np.arange(1, size)
    rows = Rows.of(others, 0, chunk=0, reduce=True), Rows.of(0, others, chunk=0, reduce=False)
    return Schedule("star", size, chunks=1, steps=[*map(Step.of, rows)])

def allreduce(comm, buffer):
    from hpcdist import explicit
    move("call")
    explicit.ring_scatter_reduce(comm, buffer)
    explicit.ring_all_gather(comm, buffer)
"""
ON_TWO = "run -n 2 -- hpcdist"
TRAIN = f"{ON_TWO} train --model mine.py:model --batch 8 --resume auto"


@pytest.fixture
def folder(tmp_path):
    folder = tmp_path / "start"
    (folder / "elsewhere").mkdir(parents=True)
    (folder / "elsewhere/own.txt").write_text("mine")
    (folder / "memory").mkdir()
    (folder / "mine.py").write_text(CODE)
    (folder / "other.py").write_text(CODE)
    return folder


def run(folder, when, line):
    variables = {"WHEN": when, "XDG_CACHE_HOME": str(folder.parent / "cache")}
    code, output = run_in(folder, sys.executable, "-m", "hpcdist", *shlex.split(line), **variables)
    assert code == 0, output
    assert [path.name for path in (folder / "elsewhere").iterdir()] == ["own.txt"]
    assert str(folder) not in output
    return output


@pytest.mark.parametrize(
    ("when", "options"),
    [
        ("import", "--data other.py:data --metric other.py:metric --algorithm other.py:schedule"),
        ("call", "--data other.py:data --data-workers 1 --checkpoint-dir saved --partner-every 1 --partner-dir memory"),
        ("step", "--data other.py:data --checkpoint-every 1 --tensorboard --profile"),
        ("import", "--data table.csv"),
        ("import", "--data arrays.h5"),
    ],
)
def test_a_run_is_trained_moved_resumed_and_evaluated(folder, when, options):
    (folder / "table.csv").write_text("a,b,label\n" + "".join(f"{i % 2},{i / 7},{i % 2}\n" for i in range(60)))
    with h5py.File(folder / "arrays.h5", "w") as file:
        file["x"] = np.float32([[i % 2, i / 7] for i in range(60)])
        file["y"] = np.arange(60) % 2
    if "arrays.h5" in options:
        run(folder, when, "data import arrays.h5 --label y -o imported.h5")
        options = "--data imported.h5"
    run(folder, when, f"{TRAIN} {options} --epochs 1")
    for stored in ("run/config.toml", "run/run.json", "run/summary.json"):
        assert f"{folder}/." not in (folder / stored).read_text()
    assert re.search(r'^out = "run"$', (folder / "run/config.toml").read_text(), re.M)
    moved = folder.rename(folder.with_name("moved"))
    assert re.search(r"resumed from (run/checkpoints|saved)/step-", run(moved, when, f"{TRAIN} {options} --epochs 2"))
    data = " ".join(options.split()[:2]) if ".py" in options else ""
    output = run(moved, when, f"evaluate run --model mine.py:model {data}")
    assert "test accuracy" in output
    assert "has changed" not in output


@pytest.mark.parametrize(("when", "name"), [("call", "mine.py:schedule"), ("import", "explicit:mine.py:allreduce")])
def test_the_commands_that_take_an_algorithm(folder, when, name):
    second = name.replace("mine", "other")
    files = "--json s.json --csv s.csv --figure s.png --tune t.json"
    run(folder, when, f"{ON_TWO} sweep --algorithms ring,{name},{second} -b 1K -e 1K {files}")
    run(folder, when, f"verify {name} {second} -n 2")
    run(folder, when, f"show {name} -n 2 --figure shown.png")
    run(folder, when, f"predict {name} {second} -n 2 --nbytes 1K --model s.json")
    assert {"s.json", "s.csv", "s.png", "t.json", "shown.png"} <= {path.name for path in folder.iterdir()}


@pytest.mark.parametrize(
    ("line", "result"),
    [
        ("train --model mine.py:model --data other.py:data --batch 4 --algorithm ring --rounds 3", "training.csv"),
        ("sweep --algorithms ring,explicit:mine.py:allreduce -b 1K -e 4K", "*.csv"),
    ],
)
def test_a_study(folder, line, result):
    run(folder, "import", f"{ON_TWO} {line} --study study")
    assert [*(folder / "study").glob(result)]


def test_a_timeline_starts_where_hpcdist_was_imported(folder):
    program = "import os, hpcdist, numpy; os.chdir('elsewhere'); hpcdist.Run('../out', w=numpy.ones(1))"
    code, output = run_in(folder, sys.executable, "-c", program, HPCDIST_TIMELINE="record")
    assert code == 0, output
    assert (folder / "record/rank-0.npz").exists()
