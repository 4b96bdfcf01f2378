"""A folder of Parquet files is read only if it is one whole table."""

import os
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet
import pytest

from hpcdist.data import importing
from hpcdist.data.sample_source import DataError
from hpcdist.data.tables.table_options import TableOptions

TABLE = pa.table({"a": [row / 4 for row in range(20)], "label": ["x", "y"] * 10})


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(*names, **options):
    for name in names:
        path = Path("t", f"{name}.parquet")
        path.parent.mkdir(parents=True, exist_ok=True)
        pa.parquet.write_table(TABLE, path, **options)


def files_read(**options):
    source = importing.read(Path("t"), options=TableOptions(label="label", **options))
    return source.encoding.split.rows // len(TABLE)


@pytest.mark.parametrize(
    ("names", "words"),
    [
        (["train", "test"], "several splits"),
        (["iris_train", "iris_test"], "several splits"),
        (["training/0", "testing/0"], "several splits"),
        (["training_data/train", "training_data/eval"], "several splits"),
        (["split=train/0", "split=dev/0"], "several splits"),
        (["a-00000-of-00003-ab", "a-00002-of-00003-cd"], "only 2 of the 3 numbered files"),
        (["trainData", "holdoutData"], "several splits"),
        (["part_0_of_3", "part_2_of_3"], "only 2 of the 3 numbered files"),
        (["a-0-of-1", "a-0-of-2", "a-1-of-2"], "several sets of the numbered files"),
        (["0", "_temporary/0/1"], "its writer has not finished"),
    ],
)
def test_mixed_or_missing_files_are_refused_unless_a_stored_run_has_read_them(names, words):
    write(*names)
    with pytest.raises(DataError, match=words):
        files_read()
    assert files_read(lenient=True) == sum(not name.startswith("_") for name in names)


@pytest.mark.parametrize(
    "names",
    [
        ["train-0-of-2", "train-1-of-2"],
        ["train_val_1", "train_val_2"],
        ["constraints", "latest"],
        ["mode=train/0", "mode=bus/0"],
        ["part-00000", "part-00007"],
    ],
)
def test_other_names_are_one_table(names):
    write(*names)
    assert files_read() == 2


def test_the_files_must_be_those_of_the_summary():
    collected = []
    write("0", "1", metadata_collector=collected)
    for number, each in enumerate(collected):
        each.set_file_path(f"{number}.parquet")
    pa.parquet.write_metadata(TABLE.schema, "t/_metadata", collected)
    pa.parquet.write_table(TABLE[:0], "t/empty.parquet")
    assert files_read() == 2
    write("2")
    with pytest.raises(DataError, match=r"_metadata does not list 2\.parquet"):
        files_read()
    Path("t/1.parquet").unlink()
    with pytest.raises(DataError, match=r"_metadata lists 1\.parquet, which is missing"):
        files_read()


def test_a_linked_folder_is_read_once():
    write("year=1/0", "../elsewhere/0")
    Path("t/year=2").symlink_to("../elsewhere")
    Path("t/latest").symlink_to("year=1")
    Path("elsewhere/back").symlink_to("..")
    assert (files_read(), files_read(lenient=True)) == (2, 1)


@pytest.mark.parametrize(("name", "words"), [("latest.parquet", "the same file"), ("1.parquet.gzip", "be left out")])
def test_a_file_that_would_count_twice_or_never_is_refused(name, words):
    write("0")
    Path("t", name).symlink_to("0.parquet")
    with pytest.raises(DataError, match=words):
        files_read()


@pytest.mark.parametrize("name", ["1.parquet", "year=2"])
def test_a_link_without_its_target_is_refused(name):
    write("0")
    Path("t", name).symlink_to("../purged")
    with pytest.raises(DataError, match=f"{name} is a link whose target is missing"):
        files_read()


@pytest.mark.skipif(os.geteuid() == 0, reason="root may read every folder")
def test_a_closed_partition_is_refused():
    write("year=1/0", "year=2/0")
    Path("t/year=2").chmod(0)
    try:
        with pytest.raises(DataError, match="year=2 may hold more of its files"):
            files_read()
    finally:
        Path("t/year=2").chmod(0o700)


def test_a_partition_key_is_not_guessed_to_be_the_label():
    table = pa.table({"area": [row / 4 for row in range(20)], "price": [row / 3 for row in range(20)]})
    for year in (2020, 2021):
        Path(f"t/year={year}").mkdir(parents=True)
        pa.parquet.write_table(table, f"t/year={year}/0.parquet")
    with pytest.raises(DataError, match="names the folders; give --label price or --label year"):
        importing.read(Path("t"))
    assert importing.read(Path("t"), options=TableOptions(label="price")).encoding.label.name == "price"
