"""Scattered rows are those that HDF5 reads, on every path; and which training sets stay in memory."""

import os
from contextlib import closing

import h5py
import numpy as np
import pytest

from hpcdist.data import chunks, dataset, prefetch
from hpcdist.data.chunks import ScatteredRows
from hpcdist.data.dataset import Dataset
from hpcdist.data.files import open_file
from hpcdist.data.sample_source import UnreadableData
from hpcdist.kernels import host_loops

ROWS = 3000
X = np.arange(ROWS * 16, dtype="f4").reshape(ROWS, 16)
Y = np.arange(ROWS) % 3


@pytest.fixture(params=["C", "Python"])
def loop(request, monkeypatch):
    if request.param == "Python":
        monkeypatch.setattr(host_loops, "_module", lambda: None)


@pytest.fixture
def path(tmp_path):
    dataset.store(tmp_path / "data.h5", train=(X, Y), test=(X, Y), classes=3)
    return tmp_path / "data.h5"


@pytest.mark.parametrize("seed", range(20))
def test_any_rows_are_those_of_hdf5(tmp_path, loop, seed):
    rng = np.random.default_rng(seed)
    shape = [(), (3,), (5, 7), (chunks.LONG_ROW - 1,), (chunks.LONG_ROW,)][seed % 5]
    values = (9 * rng.random((ROWS, *shape))).astype(rng.choice(["u1", "?", ">i2", "f2", "f4", ">f8", "c8"]))
    with h5py.File(tmp_path / "holder.h5", "w", userblock_size=512 * (seed % 2)) as file:
        file.create_dataset("x", data=values, chunks=True if seed % 7 == 6 else None)
    with h5py.File(tmp_path / "link.h5", "w") as file:
        file["x"] = h5py.ExternalLink("holder.h5", "x")
    with open_file(tmp_path / ("holder.h5" if seed % 3 else "link.h5")) as file:
        reader = ScatteredRows(file["x"])
        scattered = (rng.permutation(ROWS)[:count] for count in (1, 2, 9, 300, ROWS))
        for rows in (*scattered, np.arange(5, 50), np.array([ROWS - 1, 0], np.int32)):
            np.testing.assert_array_equal(reader.take(rows), values[rows], strict=True)
        for outside in (-1, ROWS):
            with pytest.raises(IndexError):
                reader.take(np.array([7, outside]))


def test_values_that_hdf5_converts_or_fills_in_are_not_read_directly(tmp_path):
    shifted = h5py.h5t.STD_I32LE.copy()
    shifted.set_precision(16)
    shifted.set_offset(8)
    with h5py.File(tmp_path / "data.h5", "w", userblock_size=512) as file:
        h5py.h5d.create(file.id, b"shifted", shifted, h5py.h5s.create_simple((ROWS,)))
        file["shifted"][:] = np.arange(ROWS)
        file.create_dataset("unwritten", (ROWS,), "i4", fillvalue=5)
    with open_file(tmp_path / "data.h5") as file:
        rows = np.array([ROWS - 1, 1])
        assert ScatteredRows(file["shifted"]).take(rows).tolist() == rows.tolist()
        assert ScatteredRows(file["unwritten"]).take(rows).tolist() == [5, 5]


@pytest.mark.parametrize("split", ["train", "test"])
def test_a_contiguous_array_is_read_without_hdf5(path, loop, monkeypatch, split):
    rows = np.array([2900, 3, 1500])
    with Dataset(path) as data:
        monkeypatch.setattr(h5py.Dataset, "__getitem__", None)
        x, y = data.read(split, rows)
    np.testing.assert_array_equal(x, X[rows])
    np.testing.assert_array_equal(y, Y[rows])


def test_a_file_that_is_cut_gives_no_samples(path, loop):
    rows = np.array([0, ROWS - 1])
    with Dataset(path) as data, open_file(path) as file:
        reader = ScatteredRows(file["train/x"])
        data.read("train", rows)
        os.truncate(path, file["train/x"].id.get_offset() + X.nbytes - 1)
        with pytest.raises(OSError, match="the file ends within /train/x"):
            reader.take(rows)
        with pytest.raises(UnreadableData, match="has changed"):
            data.read("train", rows)


@pytest.mark.parametrize(
    ("small", "ranks", "free", "is_kept"),
    [
        (X.nbytes, 1000, 0, True),
        (X.nbytes - 1, 0, 1 << 40, False),
        (X.nbytes - 1, 64, 1 << 40, True),  # 64 samples fill a page
        (X.nbytes - 1, 65, 1 << 40, False),
        (X.nbytes // 16, 2, 32 * X.nbytes, True),
        (X.nbytes // 16, 2, 32 * X.nbytes - 1, False),
        (X.nbytes // 16 - 1, 2, 1 << 40, False),
    ],
)
def test_short_samples_stay_in_memory_if_few_ranks_have_the_space(path, monkeypatch, small, ranks, free, is_kept):
    monkeypatch.setattr(prefetch, "SMALL", small)
    monkeypatch.setattr(prefetch, "available_memory", lambda: free)
    rows = np.array([2900, 3, 1500])
    read = []
    take = ScatteredRows.take
    monkeypatch.setattr(ScatteredRows, "take", lambda self, rows: read.append(self.array.name) or take(self, rows))
    with Dataset(path) as data, closing(prefetch.Prefetcher(data, ranks=ranks)) as loader:
        x, y = loader.read(rows)
    assert read == ([] if is_kept else ["/train/x"])
    assert loader.reads_ahead != is_kept
    np.testing.assert_array_equal(x, X[rows])
    np.testing.assert_array_equal(y, Y[rows])
