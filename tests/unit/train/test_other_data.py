"""A stored run keeps its task and its encoding, whatever data set it is evaluated or resumed on."""

import re
from itertools import product
from pathlib import Path

import h5py
import numpy as np
import pytest
from support.training import summary
from train_commands import folder, hpcdist  # noqa: F401

from hpcdist.data import importing, labels
from hpcdist.data.tables.table_options import TableOptions

TRAIN = "train --model softmax --epochs 1 --warmup 2"
CODES = np.r_[48:58, 65:91, 97:123]
FORMS = ("format 1", "offset", "standardised")


def write(name, **columns):
    lines = [columns, *zip(*columns.values(), strict=True)]
    Path(name).write_text("".join(",".join(map(str, line)) + "\n" for line in lines))


def measurements(seed, rows=200):
    random = np.random.default_rng(seed)
    late = random.random(rows)
    value = random.normal(size=rows).round(3)
    return {"time": (1.7e9 + 3e7 * late).astype(int), "value": value, "label": (4 * late + value > 2).astype(int)}


def store(name, form, columns):
    write("source.csv", **columns)
    hpcdist(f"data import source.csv -o {name}", *["--standardise"] if form == "standardised" else [])
    if form == "format 1":
        Path(name).write_bytes(importing.cached(Path("source.csv"), TableOptions(plain=True)).read_bytes())
        with h5py.File(name, "r+") as file:
            del file.attrs["table_encoding"]


def loss(words):
    return float(re.search(r"test loss ([\d.]+\d)", hpcdist(f"evaluate {words}"))[1])


@pytest.mark.long
@pytest.mark.parametrize("trained", FORMS)
def test_every_import_of_a_table_gives_the_same_loss(trained):
    store("first.h5", trained, measurements(0))
    hpcdist(f"{TRAIN} --data first.h5")
    other = measurements(1)
    losses = []
    for number, (form, order) in enumerate(product(FORMS, (other, ["value", "time", "label"]))):
        store(f"{number}.h5", form, {name: other[name] for name in order})
        losses.append(loss(f"run --data {number}.h5"))
    assert losses == pytest.approx([losses[0]] * 6, abs=2e-4)
    store("same.h5", FORMS[trained == FORMS[0]], measurements(0))
    assert loss("run --data same.h5") == pytest.approx(summary()["test_loss"], abs=2e-4)


@pytest.mark.parametrize("form", FORMS[1:])
def test_a_copy_of_encoded_arrays_is_not_encoded_again(form):
    store("first.h5", form, measurements(0))
    hpcdist(f"{TRAIN} --data first.h5")
    with h5py.File("first.h5") as source, h5py.File("copy.h5", "w") as copy:
        for split in source:
            source.copy(split, copy)
    assert loss("run --data copy.h5") == loss("run")


def test_features_that_cannot_be_converted_are_refused():
    columns = measurements(0)
    store("first.h5", "format 1", columns)
    hpcdist(f"{TRAIN} --data first.h5")
    store("text.h5", "offset", {"kind": ["a", "b"] * 100, "label": columns["label"]})
    assert "give the table itself" in hpcdist("evaluate run --data text.h5", code=1)
    store("unknown.h5", "standardised", columns)
    with h5py.File("unknown.h5", "r+") as file:
        del file.attrs["table_encoding"]
    assert "are scaled differently" in hpcdist("evaluate run --data unknown.h5", code=1)


@pytest.mark.long
@pytest.mark.parametrize("data", ["source.csv", "table.h5"])
def test_changed_data_resumes_on_request_in_the_first_encoding(data):
    store("table.h5", "offset", measurements(0))
    hpcdist(f"{TRAIN} --data {data}")
    first = summary()
    Path("table.h5").unlink()
    store("table.h5", "offset", measurements(1, rows=120))
    assert "--allow-changed-data" in hpcdist("train --resume auto --epochs 2", code=1)
    assert "was trained on other data" in hpcdist("train --resume auto --epochs 2 --allow-changed-data")
    assert (summary()["resumed_from"], summary()["steps"]) == (5, 8)
    assert "warning" not in hpcdist("train --resume auto --epochs 3")
    assert summary()["data"]["encoding"]["columns"] == first["data"]["encoding"]["columns"]
    assert loss("run") == pytest.approx(summary()["test_loss"], abs=1e-4)


def test_renaming_a_column_or_a_class_does_not_change_the_data():
    write("t.csv", a=np.arange(60) % 7, label=["no", "yes"] * 30)
    hpcdist(f"{TRAIN} --data t.csv")
    write("t.csv", b=np.arange(60) % 7, label=["absent", "present"] * 30)
    assert "resumed from" in hpcdist("train --resume auto --epochs 2")


def write_targets(targets):
    write("t.csv", a=np.random.default_rng(0).normal(size=len(targets)).round(3), target=targets)


@pytest.mark.parametrize("rows", [600, 6000])
def test_evenly_filled_codes_are_classes_and_quantities_are_not(rows):
    random = np.random.default_rng(rows)
    for codes in (CODES, 7 * np.arange(rows // 10)):
        write_targets(random.choice(codes, rows))
        source = importing.read(Path("t.csv"))
        assert source.encoding.label.task == "classification"
        assert source.notes[-1].endswith(labels.EVENLY_FILLED)
    for values in (random.normal(100, 15, rows), random.exponential(20, rows), random.uniform(0, 1e6, rows)):
        write_targets(10 * values.astype(int))
        assert importing.read(Path("t.csv")).encoding.label.task == "regression"


def test_task_must_fit_a_data_set_that_needs_no_import():
    assert "--task regression does not fit" in hpcdist(f"{TRAIN} --data teacher --task regression", code=2)


def test_a_regression_model_reads_imported_codes_as_targets():
    write_targets(np.tile(CODES, 6))
    hpcdist(f"{TRAIN} --data t.csv --task regression")
    hpcdist("data import t.csv -o targets.h5 --task regression")
    hpcdist("data import t.csv -o codes.h5")
    with h5py.File("codes.h5", "r") as codes, h5py.File("targets.h5", "r+") as targets:  # the splits differ
        del targets["test"]
        targets["test/x"] = codes["test/x"][()]
        targets["test/y"] = CODES[codes["test/y"][()]].astype(targets["train/y"].dtype)
    assert loss("run --data codes.h5") == pytest.approx(loss("run --data targets.h5"))
