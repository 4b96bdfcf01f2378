"""Scans and imports read each chunk once, whatever the chunks' shape."""

import random
import sys
from collections import Counter
from itertools import product
from types import SimpleNamespace
from unittest.mock import Mock

import h5py
import numpy as np
import pytest
from support import stored_layouts
from support.commands import cli_output

from hpcdist.data import chunks, dataset, files, importing, source
from hpcdist.data.chunks import Chunking, RowReader
from hpcdist.data.command import data as command
from hpcdist.data.dataset import Dataset
from hpcdist.data.validation import validate_all
from hpcdist.util import display


def touched(selection, shape, chunk):
    """Return the indices of the chunks that a selection touches."""
    spans = (part.indices(length)[:2] for part, length in zip(selection, shape, strict=True))
    return product(*(range(a // step, -(-b // step)) for (a, b), step in zip(spans, chunk, strict=True)))


@pytest.mark.parametrize("has_space", [True, False])
@pytest.mark.parametrize("seed", range(20))
def test_rows_in_order_read_each_chunk_once_in_bounded_pieces(monkeypatch, seed, has_space):
    luck = random.Random(seed)
    shape = luck.randint(1, 200), *(luck.randint(1, 9) for _ in range(luck.randint(1, 3)))
    chunk = tuple(luck.randint(1, length) for length in shape)
    x = np.arange(np.prod(shape), dtype=">i4").reshape(shape)
    monkeypatch.setattr(chunks, "LARGEST_BAND", limit := luck.choice([400, 4000, 10**6]))
    monkeypatch.setattr(chunks.shutil, "disk_usage", lambda folder: SimpleNamespace(free=10**9 * has_space))
    step = luck.randint(1, 20)
    counts, sizes = Counter(), []

    def read(selection):
        counts.update(touched(selection, shape, chunk))
        sizes.append(x[selection].nbytes)
        return x[selection].copy()

    reader = RowReader(read, shape, x.dtype, Chunking(chunk, spans=((0, chunk[0]),)))
    assert b"".join(reader[first : first + step].tobytes() for first in range(0, len(x), step)) == x.tobytes()
    assert max(sizes) <= max(limit, x[:step].nbytes, 4 * np.prod(chunk))
    if has_space:
        assert set(counts.values()) == {1}


@pytest.fixture
def values_read(monkeypatch):
    """Count the values of the chunks that each read of an array of samples touches. Sources have chunks of 40 rows."""
    counts = Counter()
    get = h5py.Dataset.__getitem__

    def counted(array, selection, *more, **options):
        if array.ndim == 4 and "out.h5" not in array.file.filename:
            selection = selection if isinstance(selection, tuple) else (selection, *[slice(None)] * 3)
            chunk = array.chunks or (40, 1, 1, 1)
            counts.update((array.name, *index) for index in touched(selection, array.shape, chunk))
        return get(array, selection, *more, **options)

    monkeypatch.setattr(h5py.Dataset, "__getitem__", counted)
    monkeypatch.setattr(dataset, "BLOCK", 2000)
    monkeypatch.setattr(source, "BLOCK", 2000)
    return counts


def assert_has_the_arrays(path):
    with h5py.File(path) as file:
        for split, pair in stored_layouts.arrays().items():
            for name, values in zip("xy", pair, strict=True):
                np.testing.assert_array_equal(file[split][name], values)


@pytest.mark.parametrize("sources", [0, 3])
@pytest.mark.parametrize("line", ["check data.h5", "import data.h5 -o out.h5"])
def test_a_scan_and_an_import_read_each_chunk_once(tmp_path, monkeypatch, values_read, line, sources):
    monkeypatch.chdir(tmp_path)
    stored_layouts.write(tmp_path / "data.h5", sources=sources, chunks=(40, 1, 2, 1), compression="gzip")
    output = cli_output(command, *line.split())
    assert {count for (name, *_), count in values_read.items() if name == "/train/x"} == {1}
    if "import" in line:
        assert_has_the_arrays(tmp_path / "out.h5")
    else:
        assert importing.digest_of(stored_layouts.write(tmp_path / "plain.h5")) in output


def test_an_import_that_draws_the_test_set_reads_each_chunk_once(tmp_path, values_read):
    x, y = stored_layouts.arrays()["train"]
    with h5py.File(tmp_path / "data.h5", "w") as file:
        file.create_dataset("x", data=x, chunks=(70, 1, 2, 3), compression="gzip")
        file["y"] = y
    output = cli_output(command, "import", tmp_path / "data.h5", "-o", tmp_path / "out.h5")
    assert set(values_read.values()) == {1}
    np.savez(tmp_path / "data.npz", x=x, y=y)
    assert importing.digest_of(importing.cached(tmp_path / "data.npz")) in output


def test_a_large_pass_shows_its_progress(tmp_path, monkeypatch):
    monkeypatch.setattr(display, "LEAST_BYTES", 1000)
    monkeypatch.setattr(display, "EVERY", 0)
    output = cli_output(command, "import", stored_layouts.write(tmp_path / "data.h5"), "-o", tmp_path / "out.h5")
    assert "importing the samples: 0 % of" in output
    assert "out.h5: 100 % of" in output


def test_checked_sources_are_not_opened_again_and_share_one_cache(tmp_path, monkeypatch):
    path = stored_layouts.write(tmp_path / "data.h5", sources=5, chunks=(10, 4, 4, 3), compression="gzip")
    with Dataset(path) as first:
        checked = first.file.checked
    monkeypatch.setattr(files, "open_file", None)
    monkeypatch.setattr(chunks, "with_cache", with_cache := Mock(wraps=chunks.with_cache))
    with Dataset(path, checked=checked) as data:
        assert data.file.identity == first.file.identity
    assert {call.args[-1] for call in with_cache.call_args_list} == {chunks.SOURCE_CACHES // 5}


def test_the_import_follows_the_links_of_a_data_set(tmp_path):
    stored_layouts.write(tmp_path / "plain.h5")
    with h5py.File(tmp_path / "links.h5", "w") as file:
        file.update({split: h5py.ExternalLink("plain.h5", split) for split in ("train", "test")})
    cli_output(command, "import", tmp_path / "links.h5", "-o", tmp_path / "out.h5")
    assert_has_the_arrays(tmp_path / "out.h5")


def test_a_missing_filter_names_the_package(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "hdf5plugin", None)
    with h5py.File(stored_layouts.write(tmp_path / "data.h5"), "a") as file:
        shape = file.pop("train/x").shape
        array = file.create_dataset("train/x", shape, "f", chunks=shape, compression=32999, allow_unknown_filter=True)
        array.id.write_direct_chunk((0, 0, 0, 0), b"packed")
    for line in (["check"], ["import", "-o", tmp_path / "out.h5"]):
        assert "pip install hdf5plugin" in cli_output(command, *line, tmp_path / "data.h5", code=1)


def test_an_unchanged_source_is_hashed_once(tmp_path, monkeypatch):
    monkeypatch.setattr(importing.validation_cache, "SMALLEST", 0)
    x, y = stored_layouts.arrays()["train"]
    np.savez(path := tmp_path / "data.npz", x=x, y=y)
    first = importing.cached(path)
    with monkeypatch.context() as patch:
        patch.setattr(importing, "ByteProgress", None)
        assert importing.cached(path) == first
    np.savez(path, x=x[1:], y=y[1:])
    assert importing.cached(path) != first


def test_a_source_that_is_too_short_is_named(tmp_path):
    with h5py.File(tmp_path / "data.h5", "w") as file:
        file["train/y"] = file["test/y"] = np.arange(40) % 2
        file["test/x"] = np.ones((40, 3), "f")
        file["short"] = np.ones((30, 3), "f")
        layout = h5py.VirtualLayout((40, 3), "f")
        layout[:] = h5py.VirtualSource(".", "short", (40, 3))
        file.create_virtual_dataset("train/x", layout)
    with Dataset(tmp_path / "data.h5") as data, pytest.raises(OSError, match=r"data\.h5: train/x cannot be read"):
        validate_all(data)
