"""HDF5 files with the user's own dataset names, and MATLAB 7.3 files, are imported."""

import tracemalloc

import h5py
import numpy as np
import pytest
from click.testing import CliRunner

from hpcdist.data.command import data

X = np.arange(120, dtype=np.float32).reshape(20, 3, 2)
Y = np.arange(20) % 2


@pytest.fixture
def imported(tmp_path):
    def run(datasets, options="", matlab=False):
        with h5py.File(tmp_path / "mine", "w", userblock_size=512 if matlab else 0) as file:
            for name, values in datasets.items():
                file[name] = np.atleast_2d(values).T if matlab else values
                if matlab:
                    file[name].attrs["MATLAB_class"] = b"double"
        return CliRunner().invoke(data, f"import {tmp_path}/mine -o {tmp_path}/out.h5 {options}")

    return run


@pytest.mark.parametrize(
    ("datasets", "options", "matlab"),
    [
        ({"x_train": X[:15], "y_train": Y[:15], "x_test": X[15:], "y_test": Y[15:]}, "", False),
        ({"run/frames": X.astype(">f4"), "run/state": Y, "times": np.ones(7)}, "", False),
        ({"a": X, "b": -X, "state": Y, "other": 1 - Y}, "--samples a --label state", False),
        ({"a": X[:15], "b": X[15:], "c": Y[:15], "d": Y[15:]}, "--samples a,b --label c,d", False),
        ({"frames": X, "state": Y}, "", True),
    ],
)
def test_every_sample_keeps_its_label(imported, tmp_path, datasets, options, matlab):
    done = imported(datasets, options, matlab)
    assert done.exit_code == 0, done.output
    with h5py.File(tmp_path / "out.h5") as file:
        x, y = (np.concatenate([file[f"train/{name}"], file[f"test/{name}"]]) for name in "xy")
    order = x[:, 0, 0].argsort()
    assert np.array_equal(x[order], X)
    assert np.array_equal(y[order], Y)


def test_an_unclear_file_is_listed_with_the_options_that_decide(imported):
    done = imported({"a": X, "b": -X, "state": Y})
    assert done.exit_code == 1
    assert "a [20, 3, 2], b [20, 3, 2], state [20]; name the samples and the labels with --samples" in done.output


def test_the_samples_are_not_loaded_at_once(imported):
    x = np.ones((4096, 8192), np.float32)
    tracemalloc.start()
    done = imported({"frames": x, "state": np.arange(len(x)) % 2})
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert done.exit_code == 0, done.output
    assert peak < x.nbytes / 2
