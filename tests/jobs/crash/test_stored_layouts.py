"""However a file stores its samples, a run on 3 ranks learns the same bits, also across a kill."""

import json
import os
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import stored_layouts
from support.commands import run_in

from hpcdist.checkpoint import read
from hpcdist.checkpoint.reader import newest

PROGRAM = f"""
import importlib, os, signal
from hpcdist.cli.main import main
from hpcdist.train.reporter import Reporter

for name, value in {stored_layouts.SCALED_DOWN}.items():
    module, constant = name.split(".")
    setattr(importlib.import_module("hpcdist.data." + module), constant, value)
log = Reporter.log

def log_or_die(self, row):
    if str(row.step) == os.environ["KILL_AT"]:
        os.kill(os.getpid(), signal.SIGKILL)
    log(self, row)

Reporter.log = log_or_die
main()
"""
WITHOUT_SPACE = f"""
import errno
from hpcdist.data import importing

def exceed_quota(arrays):
    raise OSError(errno.EDQUOT, "Disk quota exceeded")

importing.blocks_by_name = exceed_quota
{PROGRAM.replace("'data_file.CACHE': 16384", "'data_file.CACHE': 1 << 20")}"""
GZIP = {"chunks": (20, 4, 4, 3), "compression": "gzip"}
TRAIN = "train --batch 30 --epochs 2 --warmup 2 --algorithm ring --checkpoint-every 4 --checkpoint-mode wait"


def launch(folder, line, kill_at=0, program=PROGRAM):
    command = [sys.executable, "-m", "hpcdist", "run", "-n", "3", "--", sys.executable, "-c", program, *line.split()]
    return run_in(folder, *command, XDG_CACHE_HOME=str(folder / "cache"), KILL_AT=str(kill_at))


def train(folder, kill_at=0, program=PROGRAM):
    return launch(folder, f"{TRAIN} --data data.h5 --out run --resume auto", kill_at, program)


def copies_in(folder):
    return [*folder.rglob("data-copy-*")]


def learned(folder):
    arrays = read(newest(folder / "run" / "checkpoints")[0])
    loss = json.loads((folder / "run" / "summary.json").read_text())["test_loss"]
    return loss, {name: values.tobytes() for name, values in arrays.items()}


@pytest.fixture(scope="module")
def contiguous(tmp_path_factory):
    folder = tmp_path_factory.mktemp("contiguous")
    stored_layouts.write(folder / "data.h5")
    code, output = train(folder)
    assert code == 0, output
    assert "copy" not in output
    return learned(folder)


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.long if seed == 5 else pytest.mark.soak) for seed in range(30)]
)
def test_a_stored_layout_trains_to_the_bits_of_the_contiguous_file(tmp_path, contiguous, seed):
    stored_layouts.write(tmp_path / "data.h5", **stored_layouts.draw(seed))
    assert train(tmp_path, kill_at=6 + seed)[0] != 0
    code, output = train(tmp_path)
    assert code == 0, output
    assert "resumed from" in output
    assert "warning" not in output
    assert learned(tmp_path) == contiguous
    assert not copies_in(tmp_path)


ENDINGS = {
    "stop": "os.kill(os.getpid(), signal.SIGTERM)",
    "hangup": "os.kill(os.getpid(), signal.SIGHUP)",
    "exception on one rank": "1 / (__import__('mpi4py').MPI.COMM_WORLD.rank != 2)",
}


@pytest.mark.parametrize("ending", [pytest.param(name, marks=pytest.mark.long) for name in ENDINGS])
def test_a_job_that_ends_early_deletes_its_copy(tmp_path, ending):
    stored_layouts.write(tmp_path / "data.h5", **GZIP)
    program = PROGRAM.replace("os.kill(os.getpid(), signal.SIGKILL)", ENDINGS[ending])
    code, output = train(tmp_path, kill_at=6, program=program)
    assert code != 0
    assert "is read from its copy" in output
    assert not copies_in(tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("names", ["{split}/{name}", "{name}_{split}"])
def test_jobs_on_staged_data_learn_the_same_bits_and_leave_no_copy(tmp_path, contiguous, names):
    shared = stored_layouts.write(tmp_path / "data.h5", names=names, **GZIP)

    def job(number):
        folder = tmp_path / str(number)
        folder.mkdir()
        (os.symlink if number % 2 else shutil.copy)(shared, folder / "data.h5")
        if number == 2:
            assert train(folder, kill_at=9)[0] != 0
        code, output = train(folder, program=WITHOUT_SPACE if number == 5 else PROGRAM)
        assert code == 0, output
        assert output.count("It is not copied") == (number == 5)
        return learned(folder)

    with ThreadPoolExecutor(4) as pool:
        assert all(result == contiguous for result in pool.map(job, range(8)))
    assert not copies_in(tmp_path)


@pytest.mark.soak
def test_a_replay_needs_a_copy_like_its_run(tmp_path):
    stored_layouts.write(tmp_path / "data.h5", **GZIP)
    assert launch(tmp_path, "train --preset local-sgd --data data.h5 --out run")[0] == 0
    replay = "train --replay run/decisions.jsonl --out again"
    assert launch(tmp_path, replay, program=f"from hpcdist.data import copies; copies.LIMIT = 0\n{PROGRAM}")[0] == 2
    assert launch(tmp_path, replay)[0] == 0
    assert len({json.loads((tmp_path / out / "summary.json").read_text())["digest"] for out in ("run", "again")}) == 1
