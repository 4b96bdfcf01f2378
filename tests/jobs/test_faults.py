"""Tests of common user errors: each command prints a single error line for all ranks and leaves no files behind."""

import json
import os
import subprocess
import sys
from pathlib import Path

import h5py
import numpy as np
import pytest

HPCDIST = [sys.executable, "-m", "hpcdist"]
RUN = [*HPCDIST, "run", "-n", "2", "--"]
RANK = "$((${OMPI_COMM_WORLD_RANK:-$PMI_RANK}))"  # set by Open MPI or by Hydra


@pytest.fixture
def data(tmp_path):
    """Return a function that writes a data set, with optional replacement arrays, and returns its path.

    The data set has 400 samples with 8 features in 4 classes. The first 80 samples are the test split.
    """

    def make(**changes):
        x = np.random.default_rng(0).normal(size=(400, 8)).astype(np.float32)
        made = {"train/x": x[80:], "train/y": np.arange(320) % 4, "test/x": x[:80], "test/y": np.arange(80) % 4}
        with h5py.File(tmp_path / "data.h5", "w") as file:
            for name, values in {**made, **{name.replace("_", "/"): v for name, v in changes.items()}}.items():
                file[name] = values
        return tmp_path / "data.h5"

    return make


def called(*command, folder, **how):
    return subprocess.run(
        [*map(str, command)], capture_output=True, text=True, cwd=folder, timeout=280, check=False, **how
    )


def one_line(done, said):
    """Assert that the command failed with exactly one error line, which contains `said`."""
    assert done.returncode == 1, done.stdout + done.stderr
    errors = [line for line in done.stderr.splitlines() if line.startswith("Error: ")]
    assert len(errors) == 1, done.stderr
    assert said in errors[0]
    assert "Traceback" not in done.stderr


@pytest.mark.long
def test_invalid_label_is_reported_before_any_output_is_written(tmp_path, data):
    labels = np.arange(320) % 4
    labels[120] = -1
    done = called(*RUN, *HPCDIST, "train", "--data", data(train_y=labels), folder=tmp_path)
    one_line(done, "data.h5: train/y[120] is -1; labels go from 0")
    assert [path.name for path in tmp_path.iterdir()] == ["data.h5"]


@pytest.mark.long
def test_plain_hdf5_file_with_the_four_arrays_can_be_trained_on(tmp_path, data):
    done = called(*RUN, *HPCDIST, "train", "--data", data(), "--epochs", "1", "--warmup", "2", folder=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "complete after 10 steps" in done.stdout
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["completed"]


@pytest.mark.parametrize(
    ("command", "said"),
    [
        (f"train --epochs {RANK}", "--epochs must be the same on all ranks, but rank 0: 0; rank 1: 1"),
        (
            f"sweep --max-bytes $((64 * (1 + {RANK})))",
            "--max-bytes must be the same on all ranks, but rank 0: 64; rank 1: 128",
        ),
    ],
    ids=["train", "sweep"],
)
def test_options_that_differ_between_ranks_fail_on_all_ranks(tmp_path, command, said):
    one_line(called(*RUN, "sh", "-c", f"exec {sys.executable} -m hpcdist {command}", folder=tmp_path), said)
    assert not [*tmp_path.iterdir()]


@pytest.mark.long
def test_run_consumes_stdin_only_with_the_stdin_option(tmp_path):
    (tmp_path / "lines").write_text("one\ntwo\nthree\n")
    run = f"{sys.executable} -m hpcdist run"
    for options, turns in (("", 3), ("--stdin", 1)):
        rank = "read next; echo $next > rest; exec cat > /dev/null" if not options else "read next; echo $next > rest"
        loop = f"while read line; do {run} {options} -n 1 -- sh -c '{rank}'; echo turn; done < lines"
        done = called("sh", "-c", loop, folder=tmp_path)
        assert done.stdout.split() == ["turn"] * turns, done.stderr
        assert (tmp_path / "rest").read_text() == ("two\n" if options else "\n")


@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("{} -n 1 --survive --no-stdin -- --tag-output true", "could not notice that all ranks were killed"),
        ("{} -n 1 --survive --no-stdin -- true : -n 1 true", "could not notice that all ranks were killed"),
        ("echo 1 | {{ {} -n 1 -- --tag-output cat; exit $?; }}", "the standard input cannot be passed"),
    ],
)
def test_run_refuses_mpiruns_syntax_where_it_would_hide_a_loss(tmp_path, command, said):
    done = called("sh", "-c", command.format(f"{sys.executable} -m hpcdist run"), folder=tmp_path)
    assert done.returncode == 2
    assert said in done.stderr


@pytest.mark.parametrize("verb", [["doctor"], ["train"], ["sweep"]], ids=lambda verb: verb[0])
def test_missing_mpi_library_gives_a_one_line_error(tmp_path, verb):
    nowhere = {**os.environ, "MPI4PY_LIBMPI": str(Path(tmp_path, "libmpi.so"))}
    one_line(called(*HPCDIST, *verb, folder=tmp_path, env=nowhere), "mpi4py cannot find an MPI library")


@pytest.mark.parametrize("verb", ["doctor", "train", "sweep"])
def test_an_mpi4py_for_another_library_gives_a_one_line_error(tmp_path, verb):
    (tmp_path / "mpi4py").mkdir()
    (tmp_path / "mpi4py/__init__.py").write_text("from types import SimpleNamespace\nrc = SimpleNamespace()")
    (tmp_path / "mpi4py/MPI.py").write_text("raise ImportError('libmpi.so.12: cannot open shared object file')")
    unfit = {**os.environ, "PYTHONPATH": str(tmp_path)}
    one_line(called(*HPCDIST, verb, folder=tmp_path, env=unfit), "--no-binary mpi4py")
