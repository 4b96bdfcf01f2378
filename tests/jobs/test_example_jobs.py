"""The two SGD examples on three ranks through job.sbatch: stopped, killed, and resumed to the same bits."""

import os
import signal
import sys

import h5py
import pytest
from support.commands import run_in
from support.site import SCRIPTS, Site
from support.waiting import eventually

from hpcdist.checkpoint import committed, inspect, read
from hpcdist.errors import STOPPED

# Runs an example, and interrupts rank 1 at a fixed step of this launch.
INTERRUPTED = """
import itertools, os, pathlib, runpy, signal, sys, time
import hpcdist
from mpi4py import MPI

steps, received = itertools.count(), hpcdist.StopSignal.received

def interrupted(self):
    if next(steps) == 20 and MPI.COMM_WORLD.rank == 1:
        if os.environ["ENDING"] == "kill":
            signal.raise_signal(signal.SIGKILL)
        signals = []
        handler = signal.signal(signal.SIGUSR1, lambda *arguments: signals.append(arguments))
        pathlib.Path("training").touch()
        while not signals:
            time.sleep(0.01)
        handler(*signals[0])
    return received(self)

hpcdist.StopSignal.received = interrupted
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def newest(folder):
    checkpoint = inspect(committed(folder)[-1])
    return checkpoint.step, {name: values.tobytes() for name, values in read(checkpoint).items()}


@pytest.mark.parametrize("name", ["sgd_explicit.py", "sgd_optimizer.py"])
def test_an_example_ends_with_the_same_bits_after_a_time_limit_and_a_kill(tmp_path, name):
    site = Site(tmp_path, has_hpcdist=True)
    site.variables |= {"LAUNCH": "hpcdist run -n 3 --", "PATH": f"{site.variables['PATH']}:{os.environ['PATH']}"}
    (tmp_path / "interrupted.py").write_text(INTERRUPTED)
    assert run_in(tmp_path, sys.executable, SCRIPTS / "make_data.py", "data.h5")[0] == 0
    example = [SCRIPTS / name, "data.h5", "--algorithm", "binary_blocks", "--epochs", "3", "--checkpoints"]
    assert site.run("python", *example, "whole") == 0, site.log
    assert float(site.log.split("test accuracy")[1].split()[0]) > 90

    job = site.start("python", "interrupted.py", *example, "resumed", ENDING="time limit")
    eventually((tmp_path / "training").exists, 100)
    job.send_signal(signal.SIGUSR1)
    assert "stopped with a checkpoint" in job.communicate()[0]
    assert (job.returncode, site.requeues) == (STOPPED, ["requeue 7"])
    saved_step, _ = newest(tmp_path / "resumed")

    assert site.run("python", "interrupted.py", *example, "resumed", ENDING="kill") not in (0, STOPPED), site.log
    assert site.run("python", *example, "resumed") == 0, site.log
    assert f"resumed from step {saved_step}\n" in site.log
    assert newest(tmp_path / "resumed") == newest(tmp_path / "whole")


@pytest.mark.parametrize("name", ["sgd_explicit.py", "sgd_optimizer.py"])
@pytest.mark.parametrize(
    ("arguments", "cause"),
    [(["absent.h5"], "no data file absent.h5"), ([__file__], "in HDF5"), (["data.h5", "--gpu"], "CuPy")],
    ids=["file", "format", "CuPy"],
)
def test_an_example_reports_what_is_missing_in_one_line(tmp_path, name, arguments, cause):
    (tmp_path / "data.h5").touch()
    (tmp_path / "cupy.py").write_text("raise ModuleNotFoundError(\"No module named 'cupy'\", name='cupy')")
    path = os.pathsep.join([str(tmp_path), *sys.path])
    code, output = run_in(tmp_path, sys.executable, SCRIPTS / name, *arguments, PYTHONPATH=path)
    assert code == 1
    assert len(output.splitlines()) == 1, output
    assert cause in output


@pytest.mark.parametrize("name", ["sgd_explicit.py", "sgd_optimizer.py"])
def test_an_example_does_not_resume_on_other_data(tmp_path, name):
    command = sys.executable, SCRIPTS / name, "data.h5", "--epochs", "1"
    assert run_in(tmp_path, sys.executable, SCRIPTS / "make_data.py", "data.h5")[0] == 0
    assert run_in(tmp_path, *command)[0] == 0
    with h5py.File(tmp_path / "data.h5", "r+") as file:
        file["train/x"][0] += 1
    code, output = run_in(tmp_path, *command)
    assert code == 1
    assert "holds a run on other data" in output
