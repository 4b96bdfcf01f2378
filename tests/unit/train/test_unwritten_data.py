"""A file whose writer has not finished is refused, and one with blank samples is not."""

import os
import subprocess
from pathlib import Path

import h5py
import numpy as np
import pytest
from train_commands import folder, hpcdist  # noqa: F401

from hpcdist.data import importing, validation_cache
from hpcdist.data.data_file import ARRAYS
from hpcdist.data.dataset import Dataset
from hpcdist.data.packing import DEFAULT_FILLS
from hpcdist.data.sample_source import DataError

X = np.random.default_rng(0).normal(size=(400, 4)).astype("f")
Y = np.arange(400) % 2
TRAIN = "train --model softmax --steps 1 --batch 8 --learning-rate 0.05 --data"
PATH = Path("data.h5")


def write(name=None, create=None, x=X, y=Y):
    with h5py.File(PATH, "w") as file:
        for each in ARRAYS:
            values = x if each.endswith("x") else y
            if each == name:
                create(file, name, values)
            else:
                file[each] = values


def untouched(file, name, values, **fill):
    file.create_dataset(name, values.shape, values.dtype, **fill)


def chunked(file, name, values, **fill):
    array = file.create_dataset(name, values.shape, values.dtype, chunks=(10, *values.shape[1:]), **fill)
    array[:200] = values[:200]
    array[210:] = values[210:]


def unmapped(file, name, values, **fill):
    layout = h5py.VirtualLayout(values.shape, values.dtype)
    layout[:390] = h5py.VirtualSource(file.create_dataset("source", data=values[:390]))
    file.create_virtual_dataset(name, layout, **fill)


def from_unfinished_source(file, name, values, **fill):
    with h5py.File("part.h5", "w") as part:
        chunked(part, "values", values, **fill)
    layout = h5py.VirtualLayout(values.shape, values.dtype)
    layout[:] = h5py.VirtualSource("part.h5", "values", values.shape)
    file.create_virtual_dataset(name, layout)


def linked(file, name, values, **fill):
    with h5py.File("part.h5", "w") as part:
        chunked(part, "values", values, **fill)
    file[name] = h5py.ExternalLink("part.h5", "values")


def in_slices(*written):
    def create(file, name, values, **fill):
        array = file.create_dataset(name, values.shape, values.dtype, **fill)
        for rows in written:
            array[rows] = values[rows]

    return create


def assert_refused(name):
    with pytest.raises(DataError, match=f"{name} .* never written.*fillvalue=0"):
        Dataset(PATH)


def require_holes():
    with open(PATH, "rb") as file:
        if os.lseek(file.fileno(), 0, os.SEEK_HOLE) == PATH.stat().st_size:
            pytest.skip("this file system shows no holes")


@pytest.mark.parametrize("name", ARRAYS)
@pytest.mark.parametrize("create", [untouched, chunked, unmapped, from_unfinished_source, linked])
def test_a_missing_part_is_refused_unless_it_has_a_fill_value(create, name):
    write(name, create)
    assert_refused("part.h5: values" if create in (from_unfinished_source, linked) else name)
    write(name, lambda *arguments: create(*arguments, fillvalue=0))
    Dataset(PATH).close()


def test_the_default_fill_value_of_netcdf_is_no_intent():
    write("train/x", lambda *arguments: chunked(*arguments, fillvalue=9.969209968386869e36))
    assert_refused("train/x")


def test_every_command_refuses_every_time(monkeypatch):
    monkeypatch.setattr(validation_cache, "SMALLEST", 0)
    write(x=X.round())  # samples that repeat by chance may be in every split
    hpcdist(f"{TRAIN} data.h5")
    write("test/x", chunked)
    with h5py.File("other.h5", "w") as file:
        chunked(file, "x", X + 1)
        file["y"] = Y
    lines = [f"{TRAIN} {{}} --out new", "evaluate run --data {}", "data import {} -o new.h5"]
    for line in 2 * ["data check data.h5", *(line.format(name) for line in lines for name in ("data.h5", "other.h5"))]:
        assert "never written" in " ".join(hpcdist(line, code=1).split()), line


def test_only_the_used_part_of_a_source_must_be_written():
    def create(file, name, values):
        source = file.create_dataset("source", (1000, 4), "f", chunks=(10, 4))
        source[100:500] = values
        layout = h5py.VirtualLayout(values.shape, values.dtype)
        layout[:] = h5py.VirtualSource(source)[first : first + 400]
        file.create_virtual_dataset(name, layout)

    first = 100
    write("train/x", create)
    Dataset(PATH).close()
    first = 110
    write("train/x", create)
    assert_refused("source")


@pytest.mark.parametrize("written", [[np.s_[:100]], [np.s_[:397]], [np.s_[:100], np.s_[200:]]], ids=str)
def test_a_hole_in_contiguous_samples_is_refused(written):
    write("train/x", in_slices(*written), x=np.ones((400, 1 << 15), "u1"))
    require_holes()
    assert_refused("train/x")


@pytest.mark.parametrize("y", [np.arange(200_000) % 3, np.linspace(1, 2, 200_000)], ids=["classes", "targets"])
def test_a_hole_at_the_end_of_contiguous_labels_is_refused(y):
    write("train/y", in_slices(np.s_[:50_000]), x=np.ones((len(y), 1), "u1"), y=y)
    require_holes()
    assert_refused("train/y")


def test_a_long_blank_tail_is_refused_without_a_hole():
    write("train/x", in_slices(np.s_[:250]))
    assert_refused("train/x")
    write("train/x", lambda *arguments: in_slices(np.s_[:250])(*arguments, fillvalue=0))
    Dataset(PATH).close()


@pytest.mark.parametrize("blank", [np.s_[::3], np.s_[:200], np.s_[100:300], np.s_[-80:]], ids=str)
def test_written_blank_samples_are_accepted(blank):
    x = np.tile(X, 1024)
    x[blank] = 0
    write(x=x)
    with Dataset(PATH) as data:
        assert data.sizes["train"] == len(x)


def test_a_blank_class_may_come_last():
    write(x=X * (np.arange(400) < 200)[:, None], y=(np.arange(400) < 200).astype(int))
    with Dataset(PATH) as data:
        assert data.sizes["train"] == 400


@pytest.mark.parametrize("kind", ["blank samples", "sorted labels"])
def test_a_copy_that_turns_zeros_into_holes_is_accepted(kind):
    if kind == "blank samples":
        write(x=np.tile(X, 1024) * (np.arange(400) % 20 < 15)[:, None].astype("f"))
    else:
        write(x=np.ones((100_000, 1), "u1"), y=np.repeat([1, 0], 50_000))
    subprocess.run(["cp", "--sparse=always", PATH, "sparse.h5"], check=True)
    with Dataset(PATH) as original, Dataset(Path("sparse.h5")) as copy:
        assert copy.sizes == original.sizes


TARGETS = {"classes": X.argmax(1), "numbers": X[:, 0] + 10, "column": X[:, :1] + 10, "fields": X + 10}


def write_with_gap(gap, x, y, **options):
    with h5py.File(PATH, "w") as file:
        file["test/x"], file["test/y"] = x + 1, y
        for name, values in {"train/x": x, "train/y": y}.items():
            blanked = values.copy()
            blanked[gap] = 0
            file.create_dataset(name, data=blanked, **options)


@pytest.mark.parametrize("targets", TARGETS)
@pytest.mark.parametrize(
    ("gap", "options"), [(np.s_[320:], {}), (np.s_[100:140], {}), (np.s_[380:], {"compression": "gzip"})], ids=str
)
def test_zeros_among_shuffled_samples_are_refused_without_a_hole(gap, options, targets):
    write_with_gap(gap, X, TARGETS[targets], **options)
    assert_refused(f"train/x .* rows {gap.start} to")
    write_with_gap(gap, X, TARGETS[targets], fillvalue=0, **options)
    Dataset(PATH).close()


@pytest.mark.parametrize("gap", [np.s_[:100], np.s_[100:300], np.s_[320:]], ids=str)
@pytest.mark.parametrize(
    ("x", "y"),
    [
        pytest.param(X * (X > 1), Y, id="sparse features"),
        pytest.param(X, np.sort(np.abs(X[:, 0]))[::-1], id="sorted targets"),
        pytest.param(X, np.sin(np.arange(400) / 10), id="time series"),
        pytest.param(X, Y + 1, id="blank class"),
        pytest.param(X * (np.arange(400) % 4 > 0)[:, None], np.arange(400) % 4, id="blank class, also elsewhere"),
        pytest.param(X, (X.argmax(1)[:, None] == np.arange(4)), id="blank masks"),
    ],
)
def test_zeros_that_the_other_samples_explain_are_accepted(x, y, gap):
    write_with_gap(gap, x, y)
    Dataset(PATH).close()


def test_targets_of_zero_may_follow_all_others():
    write(y=(X[:, 0] + 10) * (np.arange(400) < 200))
    Dataset(PATH).close()


@pytest.mark.parametrize("dtype", ["float32", "int16"])
def test_netcdf_samples_that_have_only_a_label_are_refused(dtype):
    fill = DEFAULT_FILLS[dtype]
    with h5py.File(PATH, "w") as file:
        file.attrs["_NCProperties"] = "version=2"
        file.create_dataset("x", X.shape, dtype, fillvalue=fill)[:200] = 100 * X[:200]
        file["y"] = Y
    with pytest.raises(DataError, match=r"x has 200 samples .* never written.* missing_value"):
        importing.read(PATH)
    with h5py.File(PATH, "r+") as file:
        file["x"].attrs["missing_value"] = fill
    assert "800 values of x are missing" in str(importing.read(PATH).notes)
    with h5py.File(PATH, "r+") as file:
        del file["x"].attrs["missing_value"]
        file["y"][200:] = DEFAULT_FILLS["int64"]
    assert "skipped 200 samples" in str(importing.read(PATH).notes)
