"""A file with train/x may have packed values, or a single feature."""

import json
import shutil
from pathlib import Path

import h5py
import numpy as np
import pytest
from mpi4py import MPI
from train_commands import folder, hpcdist  # noqa: F401

from hpcdist.data.dataset import Dataset
from hpcdist.data.foreign_hdf5 import is_foreign_hdf5
from hpcdist.data.validation import validate_all
from hpcdist.train.inputs import open_data
from hpcdist.train.settings.config import Config

PACKED = np.random.default_rng(0).integers(-4, 5, (60, 3)).astype("i2")
Y = (PACKED[:, 0] > 0).astype(int)
TRAIN = "train --model softmax --batch 10 --warmup 1 --learning-rate 0.05 --lr-schedule constant --resume auto"


def write(name, x, y=Y, attributes=(), label_attributes=(), **options):
    with h5py.File(name, "w") as file:
        for split, rows in (("train", np.s_[:40]), ("test", np.s_[40:])):
            file.create_dataset(f"{split}/x", data=x[rows], **options).attrs.update(attributes)
            file.create_dataset(f"{split}/y", data=y[rows]).attrs.update(label_attributes)
    return Path(name)


def loss(out):
    return json.loads(Path(out, "summary.json").read_text())["test_loss"]


def test_packed_and_missing_values_are_decoded():
    x = PACKED.copy()
    x[0, 0] = -99
    write("data.h5", x, PACKED[:, 1], {"scale_factor": 0.5, "add_offset": 1, "_FillValue": -99}, {"scale_factor": 0.25})
    expected = PACKED[:40] * 0.5 + 1
    expected[0, 0] = expected[1:, 0].mean()
    with open_data(MPI.COMM_SELF, Config(data="data.h5", preprocess="none")) as data:
        samples, targets = data.read("train", np.arange(40))
        assert data.digest in hpcdist("data check data.h5")
    np.testing.assert_allclose(samples, expected, 1e-6)
    np.testing.assert_array_equal(targets, PACKED[:40, 1] / 4)


def test_a_model_is_evaluated_on_decoded_values():
    write("plain.h5", (PACKED / 2).astype("f"))
    write("packed.h5", PACKED, attributes={"scale_factor": 0.5})
    for name in ("plain", "packed"):
        hpcdist(f"{TRAIN} --data {name}.h5 --epochs 1 --out {name}")
        assert f"test loss {loss('plain'):.4f}" in " ".join(hpcdist(f"evaluate {name} --data packed.h5").split())


@pytest.mark.parametrize("attributes", [{"_FillValue": np.nan}, {"scale_factor": 1}, {"units": "K"}], ids=str)
def test_attributes_that_change_no_value_need_no_import(attributes):
    assert not is_foreign_hdf5(write("data.h5", PACKED.astype("f"), attributes=attributes))


def test_a_run_that_has_learned_packed_numbers_keeps_them(monkeypatch):
    write("data.h5", PACKED, attributes={"scale_factor": 0.5})
    with monkeypatch.context() as patch:
        patch.setattr("hpcdist.data.foreign_hdf5.is_packed_hdf5", lambda path: False)  # as up to 0.11.0
        hpcdist(f"{TRAIN} --data data.h5 --epochs 2 --out whole")
        hpcdist(f"{TRAIN} --data data.h5 --epochs 1 --out run")
    hpcdist(f"{TRAIN} --data data.h5 --epochs 2 --out run")
    assert loss("run") == loss("whole")
    score = f"test loss {loss('run'):.4f}"
    assert score in " ".join(hpcdist("evaluate run").split())
    write("other.h5", PACKED * 2, attributes={"scale_factor": 0.25})
    assert "other packed values" in hpcdist("evaluate run --data other.h5", code=1)
    shutil.move("data.h5", "moved.h5")
    assert score in " ".join(hpcdist("evaluate run --data moved.h5").split())


@pytest.mark.parametrize("options", [{}, {"chunks": True, "compression": "gzip"}], ids=str)
def test_a_vector_of_samples_is_one_feature(options):
    x = PACKED[:, :1].astype("f")
    with Dataset(write("vector.h5", x[:, 0], **options)) as data, Dataset(write("column.h5", x)) as column:
        validate_all(data)
        validate_all(column)
        assert data.digest == column.digest
        np.testing.assert_array_equal(data.read("train", np.array([7, 2]))[0], x[[7, 2]], strict=True)
    for name in ("vector", "column"):
        hpcdist(f"{TRAIN} --data {name}.h5 --epochs 1 --out {name}")
    assert loss("vector") == loss("column")
