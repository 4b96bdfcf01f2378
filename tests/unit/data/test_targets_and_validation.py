"""Real-valued targets, validation sets and unnamed arrays."""

from pathlib import Path

import h5py
import numpy as np
import pytest
from click.testing import CliRunner

from hpcdist.data import scaling
from hpcdist.data.command import data
from hpcdist.data.dataset import Dataset
from hpcdist.data.sample_source import DataError
from hpcdist.data.validation import validate_all

X, Y = np.arange(60.0).reshape(30, 2), np.arange(30) % 3
PARTS = {"x_train": X[:20], "y_train": Y[:20], "x_test": X[20:25], "y_test": Y[20:25]}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def imported(*arrays, flags="", code=0, **named):
    np.savez("d.npz", *arrays, **named)
    done = CliRunner().invoke(data, f"import d.npz -o d.h5 --force {flags}".split())
    assert done.exit_code == code, (done.output, done.exception)
    return done.output


def opened():
    found = Dataset(Path("d.h5"))
    validate_all(found)
    return found


def digest(*arrays, **named):
    imported(*arrays, **named)
    with opened() as found:
        return found.digest


def test_unnamed_arrays_get_their_roles_from_their_shapes():
    assert digest(X, Y) == digest(Y, X) == digest(x=X, y=Y)
    x_train, y_train, x_test, y_test = PARTS.values()
    assert digest(*PARTS.values()) == digest(x_train, x_test, y_train, y_test) == digest(**PARTS)
    assert "unnamed arrays of shapes (30, 2), (5,); name them" in imported(X, Y[:5], code=1)


@pytest.mark.parametrize("names", ["x_val y_val", "valid_images valid_labels", "validationX validationY"])
@pytest.mark.parametrize("others", [PARTS, {"x": X, "y": Y}])
def test_a_validation_set_is_read_and_changes_no_digest(names, others):
    assert digest(**others) == digest(**others, **dict(zip(names.split(), (X[25:], Y[25:]), strict=True)))
    with opened() as found:
        x, y = found.read("validation", np.array([4, 0]))
        assert (found.sizes["validation"], x.tolist(), y.tolist()) == (5, X[[29, 25]].tolist(), [2, 1])
        with pytest.raises(DataError, match="has a validation set already"):
            found.hold_out(0.5)


@pytest.mark.parametrize(("x", "y"), [(X[25:], Y[25:] + 1), (X[25:, :1], Y[25:]), (X[25:], Y[25:] / 2)])
def test_an_unusable_validation_set_is_refused(x, y):
    assert "the validation set is unusable" in imported(**PARTS, x_val=x, y_val=y, code=1)
    assert not Path("d.h5").exists()


def test_the_validation_set_of_an_hdf5_file_is_checked():
    imported(**PARTS)
    with h5py.File("d.h5", "r+") as file:
        file["validation/x"], file["validation/y"] = X[:2], [0, 3]
        del file.attrs["classes"]
    with Dataset(Path("d.h5")) as found, pytest.raises(DataError, match="validation/y has the label 3"):
        validate_all(found)


def test_hold_out_divides_the_training_set():
    imported(**PARTS)
    with opened() as found:
        for fraction in (0.01, 0.99):
            with pytest.raises(DataError, match="leaves the training or the validation set empty"):
                found.hold_out(fraction)
        found.hold_out(0.25)
        assert found.sizes == {"train": 15, "test": 5, "validation": 5}
        rows = {}
        for split in ("train", "validation"):
            x, y = found.read(split, np.arange(found.sizes[split]))
            rows[split] = (x[:, 0] // 2).astype(int).tolist()
            assert y.tolist() == found.labels(split).tolist() == Y[rows[split]].tolist()
        assert sorted(rows["train"] + rows["validation"]) == list(range(20))
        np.testing.assert_array_equal(found.representative(), X[rows["train"]])


def test_targets_are_scaled_before_they_become_float32():
    y = 1e9 + np.arange(30) / 4
    assert "y is a target for regression" in imported(**PARTS | {"y_train": y[:20], "y_test": y[20:25]})
    with opened() as found:
        assert (found.is_regression, found.classes) == (True, 1)
        found.target_scaling = scaling.fit_target(found.labels("train"))
        read = found.read("train", np.arange(20))[1]
    assert read.dtype == np.float32
    np.testing.assert_allclose(read, (y[:20] - y[:20].mean()) / y[:20].std(), atol=1e-6)
    assert scaling.fit_target(read) is None


def test_regression_on_integers_must_be_requested():
    assert "3 classes" in imported(x=X, y=Y.astype(float))
    assert "targets from 0 to 2" in imported(x=X, y=Y, flags="--task regression")
    with h5py.File("d.h5", "r+") as file:
        del file.attrs["hpcdist_format"]
    with pytest.raises(DataError, match=r"labels must be integers\. For regression on whole numbers"):
        opened()


@pytest.mark.parametrize(
    ("file", "advice"),
    [
        ("cat/1.JPG", "--data FILE.py:FUNCTION"),
        ("a.csv", "name one of its files"),
        ("a.txt", "no Parquet, .npy or IDX files"),
    ],
)
def test_a_folder_without_arrays_gets_advice_that_fits(file, advice):
    Path("d", file).parent.mkdir(parents=True)
    Path("d", file).touch()
    assert advice in CliRunner().invoke(data, ["import", "d", "-o", "d.h5"]).output
