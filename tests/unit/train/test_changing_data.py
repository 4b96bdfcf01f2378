"""No sample is read from a file that has changed since it was opened."""

import json
import os
import shutil
from contextlib import closing
from pathlib import Path

import h5py
import numpy as np
import pytest
from mpi4py import MPI
from support import stored_layouts
from train_commands import folder, hpcdist  # noqa: F401

from hpcdist.checkpoint.reader import newest
from hpcdist.data import data_file, dataset, importing, prefetch
from hpcdist.data.dataset import Dataset
from hpcdist.data.sample_source import UnreadableData
from hpcdist.data.source import blocks_by_name
from hpcdist.data.validation import validate_all
from hpcdist.train.inputs import open_data
from hpcdist.train.reporter import Reporter
from hpcdist.train.settings.config import Config

PATH = Path("data.h5")
ROWS = np.array([5, 1, 300])
X = stored_layouts.arrays()["train"][0]
TRAIN = "train --model softmax --batch 30 --epochs 1 --warmup 2 --learning-rate 0.05 --data data.h5 --resume auto"


def write(kind="plain"):
    """Write the data set, and return the file that has its first training samples."""
    if kind == "virtual":
        stored_layouts.write(PATH, sources=2)
        holder = Path("data-train-x-0.h5")
    elif kind == "linked":
        holder = stored_layouts.write(Path("part.h5"), chunks=(10, 4, 4, 3))
        with h5py.File(PATH, "w") as file:
            file.update({split: h5py.ExternalLink("part.h5", split) for split in ("train", "test")})
    else:
        holder = stored_layouts.write(PATH, names="{name}_{split}" if kind == "other names" else "{split}/{name}")
    os.utime(holder, (1, 1))
    return holder


def overwrite(path):
    with open(path, "r+b") as file:
        file.seek(10_000)
        file.write(bytes(40_000))


def overwrite_with_old_times(path):
    before = path.stat()
    overwrite(path)
    while path.stat().st_mtime_ns != before.st_mtime_ns or path.stat().st_ctime_ns == before.st_ctime_ns:
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def truncate(path):
    os.truncate(path, 100)


def replace(path):
    overwrite(shutil.copy(path, "new.h5"))
    os.replace("new.h5", path)


def restrict(path):
    path.chmod(0o400)


def opened():
    return open_data(MPI.COMM_SELF, Config(data="data.h5"))


@pytest.mark.parametrize(
    ("kind", "change"),
    [
        *((kind, change) for kind in ("plain", "linked", "virtual", "other names") for change in (overwrite, truncate)),
        *((kind, overwrite_with_old_times) for kind in ("plain", "linked", "other names")),
        ("virtual", replace),
        ("virtual", os.remove),
    ],
)
def test_every_read_after_a_change_fails(kind, change):
    holder = write(kind)
    with opened() as data:
        change(holder)
        for _ in range(2):
            with pytest.raises(UnreadableData, match=f"{holder} has changed"):
                data.read("train", ROWS)


@pytest.mark.parametrize("kind", ["plain", "linked", "other names"])
@pytest.mark.parametrize("change", [replace, os.remove, restrict])
def test_an_open_file_may_lose_its_name(kind, change):
    holder = write(kind)
    with opened() as data:
        data.read("train", ROWS)
        change(holder)
        np.testing.assert_array_equal(data.read("train", ROWS)[0], X[ROWS])


@pytest.mark.parametrize("workers", [0, 1])
def test_a_batch_that_is_read_ahead_is_right_or_fails(monkeypatch, workers):
    monkeypatch.setattr(prefetch, "SMALL", 0)
    write()
    with opened() as data, closing(prefetch.Prefetcher(data, workers)) as loader:
        loader.announce(ROWS)
        loader.settle()
        overwrite(PATH)
        np.testing.assert_array_equal(loader.read(ROWS)[0], X[ROWS])
        with pytest.raises(UnreadableData, match=r"data\.h5 has changed"):
            loader.read(ROWS)


def test_a_data_set_in_memory_or_in_its_copy_needs_its_file_no_more():
    write()
    with opened() as data:
        data.keep_in_memory()
        truncate(PATH)
        np.testing.assert_array_equal(data.read("test", np.arange(60))[0], stored_layouts.arrays()["test"][0])
    write("other names")
    with open_data(MPI.COMM_SELF, Config(data="data.h5"), copy_folder=Path("run")) as data:
        truncate(PATH)
        np.testing.assert_array_equal(data.read("train", ROWS)[0], X[ROWS])


def test_a_change_fails_the_validation():
    write()
    with Dataset(PATH) as data:
        overwrite(PATH)
        with pytest.raises(OSError, match=r"data\.h5 has changed"):
            validate_all(data)


@pytest.mark.parametrize("line", [TRAIN, "data import data.h5 -o new.h5"])
@pytest.mark.parametrize("names", ["{split}/{name}", "{name}_{split}"])
def test_a_change_fails_the_copy_and_the_import(monkeypatch, line, names):
    monkeypatch.setattr(dataset, "SMALL", 0)
    monkeypatch.setattr(data_file, "SMALL", 0)
    os.utime(stored_layouts.write(PATH, names=names, chunks=(20, 4, 4, 3), compression="gzip"), (1, 1))
    monkeypatch.setattr(importing, "blocks_by_name", lambda arrays: overwrite(PATH) or blocks_by_name(arrays))
    assert "data.h5 has changed" in hpcdist(line, code=1)
    assert [*Path().rglob("*.h5")] == [PATH]


def test_a_run_saves_and_stops_and_continues_if_the_contents_are_the_same(monkeypatch):
    monkeypatch.setattr(prefetch, "_keep_if_small", lambda *arguments: False)
    write()
    hpcdist(f"{TRAIN} --out calm")
    log = Reporter.log
    with monkeypatch.context() as patch:
        patch.setattr(Reporter, "log", lambda self, row: (row.step == 7 and PATH.touch(), log(self, row))[1])
        assert "data.h5 has changed" in hpcdist(f"{TRAIN} --out run", code=1)
    assert 7 <= newest(Path("run/checkpoints"))[0].step < 20
    assert "resumed from" in hpcdist(f"{TRAIN} --out run")
    calm, resumed = (json.loads(Path(out, "summary.json").read_text())["test_loss"] for out in ("calm", "run"))
    assert resumed == calm
