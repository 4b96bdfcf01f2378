"""The automatic copy of an HDF5 file: its one launch, its limit, and what happens without it."""

import errno
import json
import os
import shutil
import signal
from pathlib import Path
from types import SimpleNamespace

import h5py
import numpy as np
import pytest
from mpi4py import MPI
from support import stored_layouts
from train_commands import folder, hpcdist  # noqa: F401

from hpcdist.data import copies, data_file, importing
from hpcdist.data.source import blocks_by_name
from hpcdist.train import data_copies, run
from hpcdist.train.inputs import open_data
from hpcdist.train.reporter import Reporter
from hpcdist.train.saving.state import data_metadata
from hpcdist.train.settings.config import Config
from hpcdist.util import caches, notes

TRAIN = "train --model softmax --batch 30 --warmup 2 --learning-rate 0.05 --lr-schedule constant --resume auto"
GZIP = {"chunks": (20, 4, 4, 3), "compression": "gzip"}
OWN, OTHER = "{split}/{name}", "{name}_{split}"
each_naming = pytest.mark.parametrize("names", [OWN, OTHER])


@pytest.fixture(autouse=True)
def scaled_down(monkeypatch):
    for name, value in stored_layouts.SCALED_DOWN.items():
        monkeypatch.setattr(f"hpcdist.data.{name}", value)
    notes.forget()


def write(name="data.h5", **options):
    return stored_layouts.write(Path(name), **options or GZIP)


def train(out="run", data="data.h5", epochs=1, code=0):
    return " ".join(hpcdist(f"{TRAIN} --data {data} --out {out} --epochs {epochs}", code=code).split())


def loss(out):
    return json.loads(Path(out, "summary.json").read_text())["test_loss"]


def stored_copies():
    return sorted(Path().rglob("*data-copy-*"))


@pytest.fixture
def seen(monkeypatch):
    """The copies that existed at any step."""
    found, log = set(), Reporter.log
    monkeypatch.setattr(Reporter, "log", lambda *row: (found.update(stored_copies()), log(*row))[1])
    return found


@each_naming
def test_a_copy_lies_beside_the_checkpoints_while_its_launch_lasts(seen, names):
    write(names=names, **GZIP).chmod(0o600)
    output = train()
    (copy,) = seen
    assert copy.parent == Path("run/checkpoints")
    assert copy.name in output.replace(" ", "")
    assert not stored_copies()
    assert not [*Path("cache").rglob("*.h5")]


@each_naming
@pytest.mark.parametrize("error", [RuntimeError, KeyboardInterrupt])
def test_an_error_deletes_the_copy(monkeypatch, names, error):
    def fail(*arguments):
        assert stored_copies()[0].stat().st_mode & 0o777 == 0o600, "it must be private, unlike its source"
        raise error

    write(names=names, **GZIP).chmod(0o644)
    monkeypatch.setattr(Reporter, "log", fail)
    with pytest.raises(error):
        run.train(MPI.COMM_SELF, {"data": "data.h5", "out": "run", "model": "softmax", "batch": 30})
    assert not stored_copies()


@each_naming
def test_a_dry_run_and_a_refused_run_leave_nothing(names):
    write(names=names, **GZIP)
    assert "is read from its copy" in " ".join(hpcdist(f"{TRAIN} --data data.h5 --out runs/dry --dry-run").split())
    hpcdist(f"{TRAIN} --data data.h5 --out runs/refused --validation 0.0001", code=1)
    assert not Path("runs").exists()


@each_naming
def test_a_study_has_a_copy_of_its_own(names):
    write(names=names, **GZIP)
    hpcdist("train --model softmax --batch 30 --data data.h5 --study study --rounds 3")
    assert Path("study/training.csv").exists()
    assert not stored_copies()


@each_naming
def test_an_evaluation_writes_no_copy(monkeypatch, names):
    write(names=names, **GZIP)
    train()
    monkeypatch.setattr(importing, "write_to", None)
    assert f"test loss {loss('run'):.4f}" in " ".join(hpcdist("evaluate run").split())


def test_an_evaluation_imports_a_file_with_other_names_that_exceeds_the_chunk_cache(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    write(names=OTHER, **GZIP)
    train()
    monkeypatch.setattr(data_copies, "CACHE", 100)
    written = []
    write_to = importing.write_to
    monkeypatch.setattr(importing, "write_to", lambda *given, **more: written.append(write_to(*given, **more)))
    assert f"test loss {loss('run'):.4f}" in " ".join(hpcdist("evaluate run").split())
    assert len(written) == 1
    assert not [*tmp_path.rglob("data-copy-*")]


def test_a_launch_deletes_the_copy_of_a_killed_one_but_not_of_a_live_one():
    write(chunks=(1, 4, 4, 3))  # this launch needs no copy itself
    checkpoints = Path("run/checkpoints")
    live = copies.Copy(copies.new_path(checkpoints))
    live.prepare()
    live.write(importing.FileContents({"x": np.zeros(3)}, {}))
    live.path.chmod(0o644)  # as earlier releases made it
    shutil.copy(live.path, copies.new_path(checkpoints))
    train()
    assert stored_copies() == [live.path]
    assert live.path.stat().st_mode & 0o777 == 0o600
    live.remove()


def test_any_run_makes_the_cache_of_an_earlier_release_private():
    old = Path("cache/hpcdist/table-0-v7.h5")
    old.parent.mkdir(parents=True)
    old.touch()
    old.chmod(0o644)
    old.parent.chmod(0o755)
    write(chunks=None)
    train()
    assert [path.stat().st_mode & 0o777 for path in (old, old.parent)] == [0o600, 0o700]


def test_no_import_is_written_into_another_users_open_cache(monkeypatch):
    Path("cache/hpcdist").mkdir(parents=True)
    Path("cache/hpcdist").chmod(0o777)
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with caches.substitute_cache(Path("own")):
        assert caches.in_cache("data.h5", Path.touch) == Path("own/data.h5")


@pytest.mark.parametrize("options", [{"chunks": (50, 4, 4, 3)}, {"chunks": (1, 4, 4, 3), "compression": "gzip"}])
def test_a_file_that_shuffles_cheaply_is_not_copied(options, caplog, seen):
    write(**options)
    assert "copy" not in train()
    assert not seen
    assert not caplog.text


def no_space(*arguments):
    raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))


def unshared(comm, directory, topology):
    return {1: "n1"}


@each_naming
@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("data.importing.blocks_by_name", no_space, "quota exceeded"),
        ("data.copies.shutil.disk_usage", lambda path: SimpleNamespace(free=1000), "free in run/checkpoints"),
        ("train.data_copies.outsiders_of", unshared, "not all nodes see"),
    ],
)
def test_without_a_copy_a_cached_file_trains_to_the_same_bits_with_one_warning(
    monkeypatch, caplog, names, name, value, reason
):
    monkeypatch.setattr(data_file, "CACHE", 1 << 20)
    write(names=names, **GZIP)
    train("first")
    monkeypatch.setattr(f"hpcdist.{name}", value)
    train()
    (warning,) = caplog.messages
    for part in ("which is slow", reason, "`hpcdist data import data.h5 -o NEW.h5`"):
        assert part in warning
    assert not stored_copies()
    assert loss("run") == loss("first")


@pytest.mark.parametrize("layout", [{}, {"names": OTHER}, {"sources": 2}], ids=str)
@pytest.mark.parametrize("line", ["--out run", "--out run --dry-run", "--study run"])
def test_without_a_copy_a_large_compressed_file_is_refused(monkeypatch, layout, line):
    write(**layout, **GZIP)
    monkeypatch.setattr(importing, "blocks_by_name", no_space)
    output = " ".join(hpcdist(f"train --model softmax --data data.h5 {line}", code=2).split())
    assert "quota exceeded" in output
    assert "`hpcdist data import data.h5 -o NEW.h5`" in output
    assert not Path("run").exists()


def test_above_the_limit_only_chunks_of_few_samples_are_read(monkeypatch):
    write()
    train("first")
    monkeypatch.setattr(copies, "LIMIT", 100_000)
    assert "for an automatic copy" in train(code=2)
    write(**GZIP | {"chunks": (4, 4, 4, 3)})
    train()
    assert loss("run") == loss("first")


@each_naming
@pytest.mark.parametrize("remedy", ["space", "import"])
def test_a_run_that_is_refused_for_lack_of_a_copy_loses_nothing(monkeypatch, names, remedy):
    write(names=names, order=">", **GZIP)
    train("whole", epochs=2)
    train()
    with monkeypatch.context() as patch:
        patch.setattr(importing, "blocks_by_name", no_space)
        assert "--allow-changed-data" in train(epochs=2, code=2)
        hpcdist("evaluate run")
    hpcdist("data import data.h5 -o NEW.h5")
    assert "resumed from" in train(data="data.h5" if remedy == "space" else "NEW.h5 --allow-changed-data", epochs=2)
    assert loss("run") == loss("whole")


@pytest.mark.parametrize("limit", [0, copies.LIMIT], ids=["without a copy", "with a copy"])
@pytest.mark.parametrize("is_recorded", [True, False])
def test_a_stored_run_keeps_its_windows(monkeypatch, limit, is_recorded):
    def use_windows(comm, data, *arguments):
        data.block, data.window = data.file_windows

    write()
    with monkeypatch.context() as patch:
        patch.setattr(data_copies, "read_from_copy", use_windows)  # as up to 0.11.0
        if not is_recorded:
            patch.setattr("hpcdist.train.saving.state.windows_metadata", lambda data: {})
        train("whole", epochs=2)
        train()
    monkeypatch.setattr(copies, "LIMIT", limit)
    assert "in windows of 40, as in the stored run" in train(epochs=2)
    assert loss("run") == loss("whole")


@each_naming
def test_a_reader_returns_to_the_source_if_its_copy_disappears(names):
    write(names=names, **GZIP)
    with open_data(MPI.COMM_SELF, Config(data="data.h5"), copy_folder=Path("run")) as data:
        expected = data.representative()
        data.file.copy.unlink()
        os.chmod("data.h5", 0o400)  # a new ctime must not end the run
        data.file._must_reopen = True  # as after a stale file handle
        assert (data.representative() == expected).all()
        assert data.file.copy is None


def test_other_names_are_refused_above_the_limit(monkeypatch):
    write(names=OTHER)
    monkeypatch.setattr(copies, "LIMIT", 100_000)
    assert "`hpcdist data import data.h5 -o NEW.h5`" in train(code=1)
    assert not Path("run").exists()


def write_other_names(rng):
    """Write a file as other programs do: split or not, packed, with missing values, and with any kind of target."""
    count = int(rng.integers(20, 200))
    shape = [(3,), (300,), (5, 7)][rng.integers(3)]
    targets = [
        rng.integers(0, 3, count) * 5,
        rng.normal(size=count),
        np.eye(3)[rng.integers(0, 3, count)],
        rng.normal(size=(count, 2, 4)).astype(">f4"),
    ][rng.integers(4)]
    x = (50 * rng.normal(size=(count, *shape))).astype(rng.choice(["f4", ">f8", "i2", "?"]))
    parts = {"": slice(None)} if rng.random() < 0.5 else {"_train": slice(8, None), "_test": slice(8)}
    chunks = (
        {"chunks": (4, *(1 + length // 3 for length in shape)), "compression": "gzip"} if rng.random() < 0.7 else {}
    )
    attributes = {"scale_factor": 0.5, "_FillValue": x.flat[0]} if x.dtype == "i2" else {}
    with h5py.File("data.h5", "w") as file:
        for suffix, rows in parts.items():
            file.create_dataset(f"x{suffix}", data=x[rows], **chunks).attrs.update(attributes)
            file[f"y{suffix}"] = targets[rows]


@pytest.mark.parametrize("seed", range(24))
def test_a_file_with_other_names_gives_the_samples_of_its_copy_in_any_order(seed):
    rng = np.random.default_rng(seed)
    write_other_names(rng)
    config = Config(data="data.h5")
    with open_data(MPI.COMM_SELF, config, copy_folder=Path("run")) as copied, open_data(MPI.COMM_SELF, config) as data:
        assert copied.file.copy
        assert not data.file.copy
        assert data_metadata(data) == data_metadata(copied)
        for split, size in data.sizes.items():
            for count in (1, min(size, 5), size):
                indices = rng.permutation(size)[:count]
                for values, expected in zip(data.read(split, indices), copied.read(split, indices), strict=True):
                    np.testing.assert_array_equal(values, expected, strict=True)


def test_after_a_failed_copy_the_source_is_read_through_a_large_cache(monkeypatch):
    monkeypatch.setattr(data_file, "CACHE", 1 << 20)
    write(names=OTHER, **GZIP)
    monkeypatch.setattr(importing, "blocks_by_name", no_space)
    with open_data(MPI.COMM_SELF, Config(data="data.h5"), copy_folder=Path("run")):
        arrays = [h5py.Dataset(handle) for handle in h5py.h5f.get_obj_ids(types=h5py.h5f.OBJ_DATASET)]
        sources = [array for array in arrays if array.name == "/x_train"]
        assert {array.id.get_access_plist().get_chunk_cache()[1] for array in sources} == {data_file.CACHE}


@each_naming
def test_a_stop_request_ends_the_copying(monkeypatch, names):
    def stopping(arrays):
        signal.raise_signal(signal.SIGTERM)
        return blocks_by_name(arrays)

    write(names=names, **GZIP)
    monkeypatch.setattr(importing, "blocks_by_name", stopping)
    assert "stopped before training" in train(code=85)
    assert not Path("run").exists()


def bytes_read():
    return int(Path("/proc/self/io").read_text().split()[1])


@each_naming
def test_a_launch_reads_its_file_once_for_the_copy_and_the_check_and_once_for_an_epoch(monkeypatch, names):
    for name, value in {"dataset.BLOCK": 700_000, "source.BLOCK": 300_000, "dataset.REPRESENTATIVE": 1}.items():
        monkeypatch.setattr(f"hpcdist.data.{name}", value)
    monkeypatch.setattr("hpcdist.data.chunks.LARGEST_BAND", 1 << 30)
    monkeypatch.setattr("hpcdist.data.overlap.COMPARED_NUMBERS", 1)
    x = np.random.default_rng(0).normal(size=(2000, 2048)).astype("f4")
    with h5py.File("data.h5", "w") as file:
        for split, rows in ("train", x), ("test", -x[:10]):
            file.create_dataset(names.format(split=split, name="x"), data=rows, chunks=(10, 512), fletcher32=True)
            file[names.format(split=split, name="y")] = np.arange(len(rows)) % 2
    config = Config(data="data.h5")
    with open_data(MPI.COMM_SELF, config) as uncopied:  # this also imports the modules
        digest = uncopied.digest
    before = bytes_read()
    with open_data(MPI.COMM_SELF, config, copy_folder=Path("run")) as data:
        assert data.file.copy
        assert data.digest == digest
        for rows in np.split(np.random.default_rng(0).permutation(len(x)), 20):
            data.read("train", rows)
    assert 2 <= (bytes_read() - before) / x.nbytes < 2.2


@pytest.mark.parametrize(
    ("names", "name", "place", "value", "finding"),
    [
        (OWN, "train/x", (433, 1, 2, 0), np.nan, "train/x[433, 1, 2, 0] is nan"),
        (OWN, "test/x", (59, 3, 3, 2), np.inf, "test/x[59, 3, 3, 2] is inf"),
        (OWN, "train/y", 599, -1, "train/y[599] is -1"),
        (OTHER, "x_train", (433, 1, 2, 0), np.nan, "[433, 1, 2, 0] is nan"),
    ],
)
def test_the_check_during_the_copy_names_a_bad_value(names, name, place, value, finding):
    with h5py.File(write(names=names, **GZIP), "r+") as file:
        file[name][place] = value
    assert finding in train(code=1)
    assert not stored_copies()
