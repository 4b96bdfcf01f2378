"""The files behind virtual datasets, external links and external storage belong to a data set."""

import os
import resource
from pathlib import Path

import h5py
import numpy as np
import pytest
from train_commands import folder, hpcdist  # noqa: F401

from hpcdist.data import importing, validation_cache
from hpcdist.data.dataset import Dataset
from hpcdist.data.validation import validate_all

X = np.arange(1.0, 81).reshape(40, 2)
Y = np.arange(40) % 2
ARRAYS = {"train/x": X, "train/y": Y, "test/x": -X, "test/y": Y}
TRAIN = "train --model softmax --steps 1 --batch 8 --learning-rate 0.05 --data"


def virtual(source, values=X, name="v"):
    layout = h5py.VirtualLayout(values.shape, values.dtype)
    layout[:] = h5py.VirtualSource(source, name, values.shape)
    return layout


def write(path, items):
    Path(path).parent.mkdir(exist_ok=True)
    with h5py.File(path, "w") as file:
        for name, item in items.items():
            if isinstance(item, h5py.VirtualLayout):
                file.create_virtual_dataset(name, item)
            else:
                file[name] = item
    return Path(path)


@pytest.mark.parametrize("name", ["train/x", "test/y"])
@pytest.mark.parametrize("kind", ["virtual", "nested", "link", "soft link", "own file"])
def test_a_source_is_part_of_the_identity_and_must_exist(kind, name, monkeypatch):
    monkeypatch.setattr(validation_cache, "SMALLEST", 0)
    values = ARRAYS[name]
    part = write("part.h5", {"v": values})
    write("middle.h5", {"v": virtual("part.h5", values)})
    item = {
        "virtual": virtual("part.h5", values),
        "nested": virtual("middle.h5", values),
        "link": h5py.ExternalLink("part.h5", "v"),
        "soft link": h5py.SoftLink("/group/v"),
        "own file": virtual(".", values, "group/v"),
    }[kind]
    path = write("all.h5", ARRAYS | {name: item, "group": h5py.ExternalLink("middle.h5", "/")})
    assert importing.digest_of(path) == importing.digest_of(write("plain.h5", ARRAYS))
    with Dataset(path) as before:
        validate_all(before)
        os.utime(part, (1, 1))
        with Dataset(path) as after:
            assert validation_cache.entry_for(before) != validation_cache.entry_for(after)
        with pytest.raises(OSError, match=r"part\.h5 has changed"):
            validate_all(before)
    write(part, {})
    assert "v in part.h5" in hpcdist("data check all.h5", code=1)
    part.unlink()
    for command in ("data check", TRAIN):
        assert "part.h5, which was not found" in hpcdist(f"{command} all.h5", code=1)


@pytest.mark.parametrize(
    ("stored", "actual"),
    [("p", "real/p"), ("p", "link/p"), ("p", "p"), ("p", "prefix/p"), ("/moved/p", "real/p"), ("5%%b", "5%b")],
)
def test_sources_are_found_where_hdf5_finds_them(stored, actual, monkeypatch):
    monkeypatch.setenv("HDF5_VDS_PREFIX", "none:prefix")
    Path("link").mkdir()
    Path("link/all.h5").symlink_to(write("real/all.h5", ARRAYS | {"train/x": virtual(stored)}).absolute())
    write(actual, {"v": X})
    with Dataset(Path("link/all.h5")) as data:
        assert [path.resolve() for path in data.file.sources] == [Path(actual).resolve()]
        np.testing.assert_array_equal(data.representative(), X)


def test_a_pattern_names_several_sources():
    parts = [write(f"part{block}.h5", {"v": X[:20]}) for block in range(2)]
    space = h5py.h5s.create_simple(X.shape, (h5py.h5s.UNLIMITED, 2))
    space.select_hyperslab((0, 0), (h5py.h5s.UNLIMITED, 1), (20, 1), (20, 2))
    layout = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
    layout.set_virtual(space, b"part%b.h5", b"v", h5py.h5s.create_simple((20, 2)))
    with h5py.File(write("all.h5", ARRAYS | {"train/x": h5py.SoftLink("/v")}), "a") as file:
        h5py.h5d.create(file.id, b"v", h5py.h5t.NATIVE_DOUBLE, space, layout)
    with Dataset(Path("all.h5")) as data:
        assert [*data.file.sources] == parts


def test_more_sources_than_open_files():
    layout = h5py.VirtualLayout(X.shape, X.dtype)
    for row, values in enumerate(X):
        layout[row] = h5py.VirtualSource(write(f"{row}.h5", {"v": values}).name, "v", values.shape)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    free = [os.open(os.devnull, os.O_RDONLY) for _ in range(10)]  # /proc hides those that a waiting accept() holds
    for descriptor in free:
        os.close(descriptor)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(free) + 1, limits[1]))
    try:
        with Dataset(write("all.h5", ARRAYS | {"train/x": layout})) as data:
            np.testing.assert_array_equal(data.representative(), X)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_a_cycle_is_refused():
    write("all.h5", ARRAYS | {"train/x": virtual(".", name="train/x")})
    assert "refers to itself" in hpcdist("data check all.h5", code=1)


def test_external_storage_must_be_complete():
    with h5py.File("all.h5", "w") as file:
        file["y"] = Y
        file.create_dataset("x", data=X, external=[("x.raw", 8, X.nbytes), ("spare.raw", 0, 8)])
    hpcdist("data import all.h5 -o whole.h5")
    os.truncate("x.raw", X.nbytes)
    assert "648 bytes in x.raw" in hpcdist("data import all.h5 -o cut.h5", code=1)


def test_imports_notice_the_sources_that_they_use():
    hpcdist(f"{TRAIN} {write('plain.h5', ARRAYS)}")
    write("virtual.h5", {"x": virtual("part.h5"), "y": Y, "unused": virtual("absent.h5")})
    write("linked.h5", {"train": h5py.ExternalLink("part.h5", "/")})
    outputs = set()
    for factor in (2, 3):
        os.utime(write("part.h5", {"v": X * factor}), (factor, factor))
        outputs.add(hpcdist("evaluate run --data virtual.h5"))
    assert len(outputs) == 2
    os.remove("part.h5")
    for name in ("virtual.h5", "linked.h5"):
        for command in ("evaluate run --data", "data import -o new.h5"):
            assert "part.h5, which was not found" in hpcdist(f"{command} {name}", code=1)
