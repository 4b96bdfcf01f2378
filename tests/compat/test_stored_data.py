"""The data of a stored run keeps its meaning where today's reading would give other values.

Most tests train on a source that spells out the values which an earlier release read, and give the run that release's
metadata. They then replace the source by the form that today's reading takes differently.
"""

import re
import shutil
from pathlib import Path

import h5py
import numpy as np
import pytest
from support import released
from support.training import draw_nothing, summary

from hpcdist.checkpoint.layout import Manifest
from hpcdist.data.tables.table_columns import Statistics

TRAIN = "train --model softmax --epochs 1 --warmup 2 --learning-rate 0.05"
ABSENT_SETTINGS = {"1e1522c": ("task", "label"), "0.4.0": ("task",), "0.5.0": (), "0.11.0": ()}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    draw_nothing(monkeypatch)


def hpcdist(line, code=0):
    return released.hpcdist(*line.split(), code=code)


def write(name, *lines, encoding="utf-8"):
    Path(name).write_text("\n".join(lines) + "\n", encoding)


def scores(flags=""):
    found = re.search(r"on (\d+) samples.*test loss ([\d.]+\d)", hpcdist(f"evaluate run {flags}"))
    return int(found[1]), float(found[2])


def train_as(release, data):
    """Train, remove from the checkpoint what `release` did not record, and return the scores."""
    hpcdist(f"{TRAIN} --data {data}")
    expected = scores()
    shutil.rmtree("cache", ignore_errors=True)
    for path in Path("run/checkpoints").glob("step-*/manifest.json"):
        manifest = Manifest.from_json(path.read_text())
        facts = manifest.facts
        del facts["methods"]
        facts["data"].pop("conventions", None)
        facts["data"].pop("origin", None)
        for name in ("encoding", *ABSENT_SETTINGS[release]):
            del facts["configuration"][name]
        encoding = facts["data"].get("encoding", {})
        encoding.pop("text_encoding", None)
        if release != "0.11.0":
            encoding.pop("rules", None)
            facts["data"].pop("reading_rules", None)
        if release == "1e1522c":
            del facts["data"]["encoding"]
        path.write_text(manifest.to_json())
    return expected


def assert_keeps_meaning(expected, data):
    """The run gives its scores, and continues twice, the second time from a checkpoint of today."""
    assert scores() == scores(f"--data {data}") == expected
    for epochs in (2, 3):
        assert "resumed from" in hpcdist(f"train --resume auto --epochs {epochs}")
    assert scores(f"--data {data}") == (expected[0], pytest.approx(summary()["test_loss"], abs=1e-4))


def test_a_table_without_an_encoding_keeps_its_plain_numbers_and_classes(monkeypatch):
    write("t.csv", "time,a,count", *(f"{1_700_000_001 + 50 * row},{row % 7},{row**2}" for row in range(120)))
    with monkeypatch.context() as patch:
        patch.setattr(Statistics, "needs_offset", False)
        expected = train_as("1e1522c", "t.csv --task classification")
    assert_keeps_meaning(expected, "t.csv")
    assert "encoding" not in summary()["data"]


def write_dates(name, century, years):
    write(name, "due,y", *(f"04/29/{century}{year:02},{year / 8}" for year in years))


@pytest.mark.parametrize("release", ["0.4.0", "0.5.0"])  # the second has continued runs of the first
def test_two_digit_years_stay_after_2000(release):
    write_dates("t.csv", 20, [*range(35)] * 2)
    expected = train_as(release, "t.csv")
    write_dates("t.csv", "", [*range(35)] * 2)
    assert_keeps_meaning(expected, "t.csv")
    write_dates("short.csv", "", range(25, 35))
    write_dates("long.csv", 20, range(25, 35))
    assert scores("--data short.csv") == scores("--data long.csv")
    assert "may be after 2029" in hpcdist("data import short.csv -o short.h5", code=1)
    write_dates("short.csv", "", range(30, 40))
    hpcdist("data import short.csv -o short.h5")
    assert "as before 2000" in hpcdist("evaluate run --data short.h5", code=1)


def test_two_digit_years_of_a_later_run_stay_before_2000(monkeypatch):
    write_dates("t.csv", "", [*range(35)] * 2)
    with monkeypatch.context() as patch:
        patch.setattr("hpcdist.data.tables.dates.Dates.may_be_later", False)
        expected = train_as("0.5.0", "t.csv")
    assert_keeps_meaning(expected, "t.csv")
    write_dates("short.csv", "", range(30, 35))
    write_dates("long.csv", 19, range(30, 35))
    assert scores("--data short.csv") == scores("--data long.csv")


@pytest.mark.parametrize("release", ["1e1522c", "0.4.0"])
def test_underscores_stay_within_numbers(release):
    write("t.csv", "a,b,label", *(f"{row % 5 + 1}10,{row % 7},{row % 2}" for row in range(60)))
    expected = train_as(release, "t.csv")
    write("t.csv", "a,b,label", *(f"{row % 5 + 1}_10,{row % 7},{row % 2}" for row in range(60)))
    assert_keeps_meaning(expected, "t.csv")


@pytest.mark.parametrize("first_column", ["names", "categories"])
def test_a_row_of_totals_stays_a_sample(first_column, monkeypatch):
    names = [f"shop{row if first_column == 'names' else row % 3}" for row in range(60)]
    lines = ["shop,a,y", *(f"{name},{row % 7},{row / 8}" for row, name in enumerate(names))]
    write("t.csv", *lines, "last,174,221.25" if first_column == "names" else "Total,174,221.25")
    with monkeypatch.context() as patch:
        patch.setattr("hpcdist.data.tables.samples._refuse_totals", lambda *_: None)
        if first_column == "categories":
            hpcdist("data import t.csv -o t.h5 --categorical 0")
        expected = train_as("0.4.0", "t.csv" if first_column == "names" else "t.h5")
    write("t.csv", *lines, "Total,174,221.25")
    assert_keeps_meaning(expected, "t.csv")
    write("other.csv", lines[0], *(f"{line}1" for line in lines[1:11]), "Total,24,5.625")
    assert first_column == "categories" or scores("--data other.csv")[0] == 10


def test_a_table_that_is_read_differently_is_refused_with_the_cause():
    lines = [f"s{row},{'AB'[row % 2]},{row / 4},{row / 8}" for row in range(30)]
    write("t.csv", "first,A,2020,2021.5", *lines)
    train_as("0.5.0", "t.csv")
    write("t.csv", "shop,town,2020,2021", *lines)
    assert "other rows for the header" in hpcdist("train --resume auto --epochs 2", code=1)
    assert "other rows for the header" in hpcdist("evaluate run", code=1)
    assert "some may have been learned" in hpcdist("evaluate run --data t.csv")


@pytest.mark.parametrize("release", ["1e1522c", "0.11.0"])
def test_an_unrecorded_cp1252_is_confirmed_by_the_digest(release):
    lines = ["Länge,label", *(f"{row % 7},{('Köln', 'Ulm')[row % 2]}" for row in range(60))]
    write("t.csv", *lines)
    expected = train_as(release, "t.csv")
    write("t.csv", *lines, encoding="cp1252")
    write("other.csv", *lines[:-2], encoding="cp1252")
    assert "--encoding" in hpcdist("evaluate run --data other.csv", code=1)
    assert_keeps_meaning(expected, "t.csv")
    assert summary()["data"]["classes"] == ["Köln", "Ulm"]
    assert "--encoding" in hpcdist(f"{TRAIN} --data t.csv --out new", code=1)


def write_packed_source_and_raw_import():
    with h5py.File("d.nc", "w") as file:
        file.update(x=np.arange(120, dtype=np.int16).reshape(60, 2), y=np.arange(60, dtype=np.int16))
    hpcdist("data import d.nc -o raw.h5 --task regression")
    with h5py.File("raw.h5", "r+") as file:  # as 0.5.0 wrote it
        del file.attrs["reading_rules"], file.attrs["datasets"]
    with h5py.File("d.nc", "r+") as file:
        for name in "xy":
            file[name].attrs.update(scale_factor=0.25, add_offset=280.0)
    hpcdist("data import d.nc -o decoded.h5")


@pytest.mark.parametrize("is_stored", [True, False])
def test_a_model_of_packed_numbers_gets_packed_numbers(is_stored):
    write_packed_source_and_raw_import()
    if is_stored:
        train_as("0.5.0", "raw.h5")
    else:
        hpcdist(f"{TRAIN} --data raw.h5")
    assert_keeps_meaning(scores(), "d.nc")
    assert "give its source" in hpcdist("evaluate run --data decoded.h5", code=1)
    with h5py.File("d.nc", "r+") as file:
        file["x"][:] += 200
    assert "packing that is not recorded" in hpcdist("evaluate run --data d.nc", code=1)


def test_a_model_of_decoded_values_refuses_a_raw_import():
    write_packed_source_and_raw_import()
    hpcdist(f"{TRAIN} --data decoded.h5")
    assert "import its source again" in hpcdist("evaluate run --data raw.h5", code=1)


def test_a_model_of_arrays_gets_decoded_values():
    write_packed_source_and_raw_import()
    np.savez("d", x=np.arange(120).reshape(60, 2) / 4 + 280, y=np.arange(60) / 4 + 280)
    expected = train_as("0.5.0", "d.npz")
    assert scores("--data decoded.h5") == pytest.approx(expected)
