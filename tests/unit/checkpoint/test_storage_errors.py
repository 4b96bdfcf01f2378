"""Errors of the file system that pass are retried, and those that last damage nothing."""

import errno
import io
import itertools
import os

import h5py
import numpy as np
import pytest
from mpi4py import MPI

from hpcdist.checkpoint import Store, UnreadableCheckpoint, committed, inspect, read, reader
from hpcdist.errors import AgreedError
from hpcdist.train.output import log
from hpcdist.util import storage

CALLS = [(os, name) for name in ("open", "preadv", "pwrite", "fsync", "rename", "replace", "listdir", "stat", "mkdir")]
CALLS += [(io, "open"), (reader, "open_state"), (h5py.Dataset, "read_direct")]
WEIGHTS = np.arange(1000.0)


@pytest.fixture
def patient(monkeypatch):
    monkeypatch.setenv(storage.VARIABLE, "60")
    monkeypatch.setattr(storage, "FIRST_PAUSE", 0)


def fail_once(patch, number, is_carried_out):
    """Make the call of the file system with this number fail. Return the counter of the calls."""
    counter = itertools.count()

    def faulty(name, real):
        def call(*arguments, **options):
            if next(counter) != number:
                return real(*arguments, **options)
            if is_carried_out and name in ("rename", "replace", "pwrite"):
                real(*arguments, **options)
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))

        return call

    for owner, name in CALLS:
        patch.setattr(owner, name, faulty(name, getattr(owner, name)))
    return counter


@pytest.mark.parametrize(
    "is_carried_out", [False, pytest.param(True, marks=pytest.mark.long)], ids=["refused", "reply lost"]
)
def test_any_single_call_may_fail(tmp_path, patient, is_carried_out):
    for number in itertools.count():
        folder, found = tmp_path / str(number), np.zeros_like(WEIGHTS)
        with pytest.MonkeyPatch.context() as patch:
            counter = fail_once(patch, number, is_carried_out)
            with Store(MPI.COMM_SELF, folder, keep=1, background=False, incremental=False) as store:
                for step in (1, 2):
                    store.save(step, {"weights": step * WEIGHTS}, {})
                assert store.restore_newest({"weights": found}).step == 2
        assert np.array_equal(found, 2 * WEIGHTS)
        assert [path.name for path in committed(folder)] == ["step-00000002"]
        if next(counter) <= number:
            break
    assert number > 50


def test_any_single_call_of_the_log_may_fail(tmp_path, patient):
    rows = [log.Row(step, 1, 0.5, 0.1, 0.1, 4, 1.0) for step in (1, 2, 3)]
    for number in range(20):
        with pytest.MonkeyPatch.context() as patch:
            fail_once(patch, number, is_carried_out=False)
            file = storage.patiently(lambda: log.Log(tmp_path / "log.csv", 0))
            for row in rows:
                file.append(row)
                file.sync()
            file.close()
        assert log.read(tmp_path / "log.csv") == rows


@pytest.mark.parametrize(
    "error",
    [OSError(errno.ESTALE, "stale"), FileNotFoundError(errno.ENOENT, "cached"), KeyError("read failed: errno = 5")],
    ids=["stale", "listed but not found", "in the words of HDF5"],
)
def test_a_lasting_read_error_sets_nothing_aside(tmp_path, monkeypatch, error):
    def fail(path):
        raise error

    with Store(MPI.COMM_SELF, tmp_path) as store:
        store.save(1, {"weights": WEIGHTS}, {}, wait=True)
        monkeypatch.setattr(reader, "open_state", fail)
        with pytest.raises(UnreadableCheckpoint):
            read(inspect(committed(tmp_path)[0]))
        with pytest.raises(AgreedError, match="cannot read the checkpoint"):
            store.restore_newest({"weights": np.zeros_like(WEIGHTS)})
    assert [path.name for path in tmp_path.glob("step-*")] == ["step-00000001"]


def test_a_directory_that_cannot_be_listed_is_not_taken_for_empty(tmp_path, monkeypatch):
    with monkeypatch.context() as patch, pytest.raises(OSError, match="Stale"):  # noqa: PT012
        fail_once(patch, 0, is_carried_out=False)
        committed(tmp_path)
