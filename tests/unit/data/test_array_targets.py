"""Array-valued targets keep their values and their precision through every kind of file."""

import h5py
import numpy as np
import pytest
from click.testing import CliRunner

from hpcdist.data import command, data_file, dataset, importing, source
from hpcdist.data.dataset import Dataset
from hpcdist.data.sample_source import SPLITS, DataError
from hpcdist.data.tables.table_options import TableOptions
from hpcdist.data.validation import blocks_of, validate_all

X = np.random.default_rng(0).random((10, 2, 3)) * 3
READ_AS = {"f2": "f4", "f4": "f4", ">f8": "f8", "g": "f8", "c8": "c8", "c16": "c16", "u1": "u1", "i8": "i8", "?": "?"}


def stored(folder, kind, y, **options):
    arrays = {(split, role): values for split in SPLITS for role, values in (("x", X), ("y", y))}
    path = folder / f"fields.{kind}"
    if kind == "npz":
        np.savez_compressed(path, **{"_".join(key): values for key, values in arrays.items()})
    elif kind == "folder":
        path.mkdir()
        for key, values in arrays.items():
            np.save(path / "_".join(key), values)
    else:
        with h5py.File(path, "w") as file:
            for key, values in arrays.items():
                file.create_dataset("/".join(key), data=values, compression="gzip", chunks=(2, *values.shape[1:]))
    if kind != "h5":
        importing.store(folder / "fields.h5", importing.read(path, options=TableOptions(**options)))
    return folder / "fields.h5"


@pytest.mark.parametrize("kind", ["h5", "npz", "folder", "imported"])
@pytest.mark.parametrize("dtype", READ_AS)
def test_values_are_kept(tmp_path, monkeypatch, kind, dtype):
    monkeypatch.setattr(source, "BLOCK", 100)
    y = X.astype(dtype)
    rows = np.array([7, 0, 3])
    with Dataset(stored(tmp_path, kind, y)) as data:
        validate_all(data)
        assert data.classes == {"u1": 3, "i8": 3, "?": 2}.get(dtype, 1)
        for actual, expected in zip(data.read("train", rows), (X, y.astype(READ_AS[dtype])), strict=True):
            np.testing.assert_array_equal(actual, expected[rows], strict=True)
    assert "targets of [2, 3] from" in CliRunner().invoke(command.data, ["check", str(data.path)]).output


@pytest.mark.parametrize("kind", ["npz", "folder", "imported"])
@pytest.mark.parametrize("table", [np.eye(3), np.eye(3, dtype=bool), np.arange(3)[:, None]])
def test_one_hot_rows_and_columns_stay_labels(tmp_path, kind, table):
    labels = np.arange(10) % 3
    with Dataset(stored(tmp_path, kind, table[labels])) as data:
        np.testing.assert_array_equal(data.labels("train"), labels, strict=True)


@pytest.mark.parametrize(("dtype", "task", "kind"), [("u1", "regression", "f"), ("f4", "classification", "i")])
def test_the_task_converts_them(tmp_path, dtype, task, kind):
    with Dataset(stored(tmp_path, "npz", X.round().astype(dtype), task=task)) as data:
        assert data.labels("test").dtype.kind == kind


@pytest.mark.parametrize("kind", ["h5", "npz"])
def test_a_nan_is_located(tmp_path, kind):
    y = X.copy()
    y[4, 1, 2] = np.nan
    with pytest.raises(DataError, match=r"y\[4, 1, 2\] is nan"):
        importing.digest_of(stored(tmp_path, kind, y))


def test_they_count_towards_the_limits_on_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(dataset, "BLOCK", 10_000)
    monkeypatch.setattr(data_file, "CACHE", 70_000)
    y = np.ones((10, 1000))
    with Dataset(stored(tmp_path, "h5", y)) as data:
        assert (data.nbytes, len(blocks_of(data)), *data.file_windows) == (X.nbytes + y.nbytes, 20, 2, 2)


def test_netcdf_fields_are_unpacked(tmp_path):
    with h5py.File(tmp_path / "fields.nc", "w") as file:
        file["x"] = X
        file["y"] = packed = np.arange(60, dtype="i2").reshape(X.shape)
        file["y"].attrs.update(scale_factor=0.5, _FillValue=np.int16(2))
    importing.store(tmp_path / "new.h5", source.unsplit(importing.read(tmp_path / "fields.nc")))
    with Dataset(tmp_path / "new.h5", test_only=True) as data:
        np.testing.assert_array_equal(data.labels("test"), packed[1:] / 2)
