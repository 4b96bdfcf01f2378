"""Repeat a launch with an outage from each `stride`th storage call on. Needs counted_outage.c."""

import ctypes
import itertools
import shutil
import sys
import time
from pathlib import Path
from types import SimpleNamespace

from run_folders import files, launch, record, stopped_after, write_data, write_model

from hpcdist.checkpoint import newest, read
from hpcdist.train.output import figure, log
from hpcdist.util import storage

REMOTE = Path("remote").absolute()
OUT = REMOTE / "run"
FLAGS = f"--out {OUT} --model {REMOTE}/line.py:Line --keep 1 --checkpoint-every 2 --validation 0.05 --tensorboard"
CASES = {"resume": "", "replace": f"--resume never --checkpoint-dir {OUT}/other"}


def outcome():
    return (
        sorted(name.partition(".tfevents")[0] for name in files(OUT)),
        [(row.step, row.loss, row.test_loss) for row in log.read(OUT / "log.csv")],
        {
            name: values.tolist()
            for name, values in read(newest(OUT / "checkpoints")[0] or newest(OUT / "other")[0]).items()
        },
        [(each["action"], each["first_step"], each["outcome"], each["code"]) for each in record(OUT)["launches"]],
    )


def sweep(case, stride):
    calls_left = ctypes.c_int.in_dll(ctypes.CDLL(None), "calls_left")
    pauses = []

    def pause(seconds):
        pauses.append(seconds)
        assert len(pauses) < 8, "a handle has stayed dead"
        if len(pauses) == 2:
            calls_left.value = -1

    storage.time = SimpleNamespace(sleep=pause, monotonic=lambda: 0.0, time=time.time)
    figure.draw = lambda *arguments, **options: None  # it would take most of the time
    REMOTE.mkdir()
    write_data()
    write_model(REMOTE / "line.py")
    with stopped_after(4 if case == "resume" else 99):
        launch(FLAGS)
    shutil.copytree(OUT, "before")
    assert launch(f"{FLAGS} {CASES[case]}").exit_code == 0
    expected = outcome()
    for call in itertools.count(0, stride):
        shutil.rmtree(OUT)
        shutil.copytree("before", OUT)
        pauses.clear()
        calls_left.value = call
        done = launch(f"{FLAGS} {CASES[case]}")
        is_past_the_end = calls_left.value > 0
        calls_left.value = -1
        assert done.exit_code == 0, (call, done.output)
        assert outcome() == expected, (call, outcome(), expected)
        if is_past_the_end:
            break
    return call


if __name__ == "__main__":
    print(sweep(sys.argv[1], int(sys.argv[2])))
