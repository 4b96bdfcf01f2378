"""No cache hides that a source was replaced, even in place and by a file of the same size and modification time."""

import os
import shutil
from pathlib import Path

import h5py
import numpy as np
import pytest
from mpi4py import MPI

from hpcdist.data import validation_cache
from hpcdist.train.inputs import open_data
from hpcdist.train.settings.config import Config


def samples(fold):
    return np.random.default_rng(fold).integers(10, 100, (40, 3)).astype("f"), np.arange(40) % 2


def npz(folder, x, y):
    np.savez(folder / "data.npz", x=x, y=y)


def table(folder, x, y):
    np.savetxt(folder / "data.csv", np.column_stack([x, y]), "%d", ",", header="a,b,c,label", comments="")


def arrays(folder, x, y):
    (folder / "data").mkdir()
    np.save(folder / "data" / "x.npy", x)
    np.save(folder / "data" / "y.npy", y)


def own_names(folder, x, y, name="data.h5"):
    with h5py.File(folder / name, "w") as file:
        file.update({"train/x": x, "train/y": y, "test/x": x + 0.5, "test/y": y})


def other_names(folder, x, y):
    with h5py.File(folder / "data.h5", "w") as file:
        file.update({"x": x, "y": y})


def links(folder, x, y):
    own_names(folder, x, y, "source.h5")
    if folder.name == "0":
        with h5py.File(folder / "data.h5", "w") as file:
            file.update({split: h5py.ExternalLink("source.h5", split) for split in ("train", "test")})


def links_with_other_names(folder, x, y):
    own_names(folder, x, y, "source.h5")
    if folder.name == "0":
        with h5py.File(folder / "data.h5", "w") as file:
            for name, values in (("x", x), ("y", y)):
                layout = h5py.VirtualLayout(values.shape, values.dtype)
                layout[:] = h5py.VirtualSource("source.h5", f"train/{name}", values.shape)
                file.create_virtual_dataset(name, layout)


@pytest.mark.parametrize("write", [npz, table, arrays, own_names, other_names, links, links_with_other_names])
def test_a_replaced_source_is_read_again(tmp_path, monkeypatch, write):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(validation_cache, "SMALLEST", 0)
    monkeypatch.chdir(tmp_path)
    digests = set()
    for fold in range(2):
        Path(str(fold)).mkdir()
        write(Path(str(fold)), *samples(fold))
        for path in Path(str(fold)).rglob("*"):
            os.utime(path, (1_700_000_000, 1_700_000_000))
        shutil.copytree(str(fold), "staged", dirs_exist_ok=True)  # like cp -p
        (source,) = Path("staged").glob("data*")
        with open_data(MPI.COMM_SELF, Config(data=str(source))) as data:
            digests.add(data.digest)
    assert len(digests) == 2
