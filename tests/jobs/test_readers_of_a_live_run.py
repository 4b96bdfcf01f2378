"""While a run saves and prunes, other processes restore, evaluate, list, verify and export in a seeded order."""

import json
import os
import subprocess
import sys
from collections import Counter

import pytest
from support import pages

from hpcdist.checkpoint import newest, read

# Each step waits until a reader has begun one more action, so that they overlap on a machine of any speed.
MODEL = """
import os, time
import numpy as np

class Wide:
    steps = 0
    parameters = {"w": np.zeros((1100, 2000), np.float32)}

    def loss_and_gradients(self, weights, x, y):
        if "PACED" in os.environ and os.path.exists("run/log.csv"):
            self.steps += 1
            while os.path.getsize("actions") < self.steps:
                time.sleep(0.002)
        error = weights["w"] - 1
        return error[0, 0] ** 2, {"w": error}

def data():
    return [(np.ones(1), 1.0)] * 64, [(np.ones(1), 1.0)] * 2
"""
READER = """
import json, os, random, re, sys, time
import numpy as np
from click.testing import CliRunner
from mpi4py import MPI
from hpcdist import AgreedError
from hpcdist.checkpoint import Store, committed
from hpcdist.cli.main import main

FOLDER = "run/checkpoints"
rng = random.Random(sys.argv[1])
exported = f"{sys.argv[1]}.npz"
COMMANDS = {
    "evaluate": "evaluate run --model mine.py:Wide --data mine.py:data",
    "list": f"checkpoint list {FOLDER}",
    "verify": f"checkpoint verify {FOLDER}",
    "export": f"checkpoint export {FOLDER} {exported}",
}

def check(weights, step):
    assert weights.min() == weights.max() and abs(weights.max() - (1 - 0.99**step)) < 1e-5, (step, weights)

def act(action):
    if action == "restore":
        try:
            with Store(MPI.COMM_SELF, FOLDER, keep=1) as store:
                weights = np.zeros((1100, 2000), np.float32)
                check(weights, store.restore_newest({"parameters/w": weights}).step)
        except AgreedError as error:
            return 1, str(error)
        return 0, ""
    result = CliRunner().invoke(main, COMMANDS[action], catch_exceptions=False)
    if action == "export" and not result.exit_code:
        check(np.load(exported)["parameters/w"], int(re.search(r"from step (\\d+)", result.output)[1]))
    return result.exit_code, result.output

while not committed(FOLDER):
    time.sleep(0.01)
with open("actions", "ab", buffering=0) as actions:
    try:
        is_last = False
        while not is_last:
            is_last = os.path.exists("run/summary.json")
            for action in rng.sample(["restore", *COMMANDS], 5):
                actions.write(b".")
                time.sleep(rng.uniform(0, 0.05))
                os.write(1, json.dumps([action, *act(action)]).encode() + b"\\n")  # at once: the readers share the file
    finally:
        actions.write(bytes(10**5))
"""


@pytest.mark.limit(900)
@pytest.mark.parametrize("steps", [pytest.param(30, marks=pytest.mark.long), pytest.param(400, marks=pytest.mark.soak)])
def test_the_run_is_undisturbed_and_each_reader_gets_a_whole_checkpoint_or_a_clear_error(tmp_path, steps):
    (tmp_path / "mine.py").write_text(MODEL)
    (tmp_path / "actions").write_text("...")
    train = (
        f"hpcdist run -n 2 -- hpcdist train --model mine.py:Wide --data mine.py:data --steps {steps} --keep 1 "
        "--batch 2 --optimizer sgd --learning-rate 0.01 --lr-schedule constant --warmup 0 --weight-decay 0"
    )
    seed = os.environ.get("HPCDIST_TEST_SEED", "1")
    with (tmp_path / "outcomes").open("a") as log:
        readers = [
            subprocess.Popen([sys.executable, "-c", READER, seed + name], cwd=tmp_path, stdout=log) for name in "ab"
        ]
    try:
        pages.run(f"{train} --out alone", tmp_path)
        pages.run(f"PACED=1 {train} --out run --checkpoint-every 1", tmp_path)
        assert [reader.wait(200) for reader in readers] == [0, 0]
    finally:
        for reader in readers:
            reader.kill()
            reader.wait()
    alone, watched = (read(newest(tmp_path / out / "checkpoints")[0]) for out in ("alone", "run"))
    assert {name: array.tobytes() for name, array in watched.items()} == {
        name: array.tobytes() for name, array in alone.items()
    }
    assert len([*tmp_path.glob("run/checkpoints/step-*")]) == 1
    outcomes = [*map(json.loads, (tmp_path / "outcomes").read_text().splitlines())]
    print(Counter((action, code) for action, code, _ in outcomes))
    assert len({action for action, code, _ in outcomes if not code}) == 5
    assert [text for _, _, text in outcomes if "damaged" in text] == []
    assert [text for _, code, text in outcomes if code and "prune" not in text and "is no checkpoint" not in text] == []
