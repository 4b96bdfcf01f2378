"""Tables train as they are, and `evaluate` reads other tables with the training table's decisions."""

import csv
import json
import re
import shutil
from pathlib import Path

import h5py
import numpy as np
import pytest
from mpi4py import MPI
from train_commands import folder, hpcdist

from hpcdist import checkpoint
from hpcdist.data.dataset import Dataset, store
from hpcdist.data.validation import validate_all
from hpcdist.train.data_evaluation import open_for_evaluation
from hpcdist.train.inputs import open_data
from hpcdist.train.saving.state import data_metadata
from hpcdist.train.settings.config import Config

__all__ = ["folder"]  # fixtures

COMM = MPI.COMM_SELF


def write(name, columns):
    with open(name, "w", newline="") as file:
        csv.writer(file).writerows([columns, *zip(*columns.values(), strict=True)])


def parcels(count=400):
    """Return a table in which the carrier decides `late`, and the carrier and the weight decide `cost`."""
    generator = np.random.default_rng(0)
    carrier, weight = generator.choice(["air", "rail", "sea"], count), generator.integers(100, 900, count)
    return {
        "ParcelId": range(1, count + 1),
        "late": (carrier == "sea").astype(int),
        "note": [f'Box {row}, "fragile"' for row in range(count)],
        "carrier": carrier,
        "weight": weight,
        "cost": 5000.5 + 10 * weight + 3000 * (carrier == "air"),
        "depth": [f"{row % 40}" if row % 5 else "" for row in range(count)],
    }


def test_a_mixed_table_trains_resumes_and_evaluates_in_any_column_order():
    write("t.csv", parcels())
    train = "train --data t.csv --label late --lr-schedule constant --resume auto"
    hpcdist(f"{train} --epochs 4 --out straight")
    hpcdist(f"{train} --epochs 2")
    shutil.rmtree("cache")
    assert "test accuracy 100.00 %" in hpcdist(f"{train} --epochs 4")
    hpcdist("checkpoint compare straight/checkpoints run/checkpoints")
    assert json.loads(max(Path("run/checkpoints").glob("*/manifest.json")).read_text())["format"] == 8
    write("other.csv", dict(reversed(parcels().items())))
    assert hpcdist("evaluate run --data other.csv") == hpcdist("evaluate run").replace("t.csv", "other.csv")


def test_a_real_valued_target_is_learned():
    write("t.csv", parcels())
    printed = hpcdist("train --data t.csv --label cost --epochs 10")
    assert float(re.findall(r"test RMSE ([\d.]+)", printed)[-1]) < 0.2 * np.std(parcels()["cost"])
    facts = checkpoint.newest(Path("run/checkpoints"))[0].metadata
    assert 1 / facts["target_scaling"]["factor"][0] == pytest.approx(np.std(parcels()["cost"]), rel=0.05)
    assert "cost" not in facts["data"]["columns"]


@pytest.fixture
def facts():
    write("t.csv", parcels())
    with open_data(COMM, Config(data="t.csv", label="late")) as data:
        return json.loads(json.dumps(data_metadata(data)))


OTHER = {
    "Depth": [7, ""],
    "extra": ["a", "b"],
    "cost": [9000, 8000],
    "weight": ["", 5],
    "carrier": ["sea", "road"],
    "late": [1, 1],
}


def test_all_rows_of_another_table_get_the_stored_encoding(facts):
    write("other.csv", OTHER)
    data, messages = open_for_evaluation(COMM, Config(data="other.csv"), facts, True)
    with data:
        x, y = data.read("test", np.arange(data.sizes["test"]))
    fill = {column["name"]: column.get("fill") for column in facts["data"]["encoding"]["columns"]}
    expected = np.array([[0, 0, 1, fill["weight"], 9000, 7, 0], [0, 0, 0, 5, 8000, fill["depth"], 1]])
    scaling = facts["input_scaling"]
    np.testing.assert_allclose(x, (expected - scaling["offset"]) * scaling["factor"], atol=1e-5)
    np.testing.assert_array_equal(x[:, [0, 1, 2, 6]], expected[:, [0, 1, 2, 6]])
    assert (y.tolist(), data.classes) == ([1, 1], 2)
    assert ["'road'" in messages[0], "'weight' is missing in 1 rows" in messages[1]] == [True, True]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"carrier": None}, "no column that matches the feature column 'carrier'"),
        ({"late": None}, "no column that matches the label column 'late'"),
        ({"cost": [1, "free"]}, "line 3: 'free' in column 'cost': this is not a number"),
        ({"late": [0, 7]}, "the label '7' is not one of the model's classes"),
    ],
)
def test_a_table_that_does_not_fit_is_refused(facts, change, message):
    write("other.csv", {name: cells for name, cells in (OTHER | change).items() if cells})
    with pytest.raises(RuntimeError, match=message):
        open_for_evaluation(COMM, Config(data="other.csv"), facts, True)


def test_a_separate_import_of_another_table_is_refused(facts):
    write("other.csv", parcels(300))
    hpcdist("data import other.csv -o other.h5 --label late")
    with pytest.raises(RuntimeError, match="give the table itself to --data"):
        open_for_evaluation(COMM, Config(data="other.h5"), facts, True)


def test_the_label_is_part_of_the_cache_key_and_needs_a_table(facts):
    with open_data(COMM, Config(data="t.csv", label="carrier")) as data:
        assert data.description.names == ["air", "rail", "sea"]
    with pytest.raises(RuntimeError, match="--label chooses a column of a table"):
        open_data(COMM, Config(data=facts["data"]["path"], label="late"))


@pytest.mark.parametrize("labels", [[f"2020-03-01 10:{row:02}:00" for row in range(50)], range(2000, 2500, 10)])
def test_a_checkpoint_without_an_encoding_gets_the_samples_of_its_release(labels):
    times = 1_700_000_000 + np.arange(50) * 3
    write("t.csv", {"time": times, "other": labels})
    tested = np.isin(np.arange(50), np.random.default_rng(1).permutation(50)[:10])
    x, y = np.float32(times)[:, np.newaxis], np.arange(50)
    store(Path("old.h5"), train=(x[~tested], y[~tested]), test=(x[tested], y[tested]), classes=50)
    with Dataset(Path("old.h5")) as old:
        validate_all(old)
        stored = data_metadata(old)
    for _ in range(2):  # the checkpoint of the resumed run must resume too
        with open_data(COMM, Config(data="t.csv"), stored=stored) as data:
            assert data.digest == old.digest
            stored = data_metadata(data)
    with (
        open_data(COMM, Config(data="t.csv", task="classification")) as new,
        h5py.File(new.path, locking=False) as file,
    ):
        assert new.digest != old.digest
        assert file.attrs["hpcdist_format"] == 2
