"""Quotas, purges, shared folders and long waits."""

import errno
import os
import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from mpi4py import MPI

from hpcdist.checkpoint import Fence, FencedOut, Store, UnreadableCheckpoint, committed, inspect, read, writer
from hpcdist.checkpoint.partition import Writer
from hpcdist.checkpoint.saving import BackgroundSave, Cancelled, SaveSpec
from hpcdist.checkpoint.tool.prune import prune
from hpcdist.errors import AgreedError
from hpcdist.util import storage


def state(step):
    return {"frozen": np.arange(1e5), "adapter": np.full(10, step)}


def save(folder, *steps, **options):
    with Store(MPI.COMM_SELF, folder, background=False, **options) as store:
        for step in steps:
            store.save(step, state(step), {})


def steps_in(folder):
    return [int(read(inspect(path))["adapter"][0]) for path in committed(folder)]


@pytest.fixture
def over_quota(tmp_path, monkeypatch):
    """Return a folder with three checkpoints, in which nothing can be written while it has more than two."""
    save(tmp_path, 1, 2, 3)

    def limited(write):
        def call(*arguments, **options):
            if len([*tmp_path.glob("step-*")]) > 2:
                raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
            return write(*arguments, **options)

        return call

    monkeypatch.setattr(Path, "write_text", limited(Path.write_text))
    monkeypatch.setattr(os, "pwrite", limited(os.pwrite))
    return tmp_path


def test_pruning_needs_no_space_and_a_save_says_how_much_it_needs(over_quota):
    (over_quota / "step-00000004.tmp-0123456789ab").mkdir()
    assert len(prune(over_quota, 2, force=True).removed) == 2
    with pytest.raises(AgreedError, match=r"keep \+ 1 = 3 checkpoints of 800080 bytes must fit"):
        save(over_quota, 4, keep=2)
    assert steps_in(over_quota) == [2, 3]


def test_a_lower_keep_makes_room_only_for_a_save_after_a_restore(over_quota):
    with pytest.raises(AgreedError, match="to make room"):
        save(over_quota, 4, keep=1)
    earlier = Fence(over_quota)
    with Store(MPI.COMM_SELF, over_quota, keep=1) as store:
        store.restore_newest(state(0))
        assert steps_in(over_quota) == [1, 2, 3]
        store.save(4, state(4), {})
    assert steps_in(over_quota) == [4]
    with pytest.raises(FencedOut):
        earlier.run(tuple)


@pytest.mark.parametrize(("hours", "is_linked"), [(23, True), (25, False)])
def test_a_save_changes_no_date_and_links_only_files_of_the_last_day(tmp_path, hours, is_linked):
    date = int(time.time()) - 3600 * hours
    with Store(MPI.COMM_SELF, tmp_path, background=False) as store:
        store.save(1, state(1))
        old = [*tmp_path.rglob("*")]
        for path in old:
            os.utime(path, (date, date))
        store.save(2, state(2))
        assert {path.stat().st_mtime for path in old} == {date}
        assert (tmp_path / "step-00000001/state.h5").stat().st_nlink == 1 + is_linked
        for path in filter(Path.is_file, old):
            path.unlink()
        store.save(3, state(3))
        store.save(4, state(4))
    assert steps_in(tmp_path) == [2, 3, 4]


def test_a_colleagues_checkpoint_stays_whole_with_one_warning(tmp_path, monkeypatch, caplog):
    tmp_path.chmod(0o2775)
    monkeypatch.setattr(writer, "may_write", lambda path: path.name != "step-00000001")
    save(tmp_path, 1, 2, 3, keep=1)
    assert steps_in(tmp_path) == [1, 3]
    assert caplog.text.count("step-00000001 cannot be removed") == 1
    assert (tmp_path / "LOCK").stat().st_mode & 0o060 == 0o060


def test_a_checkpoint_that_is_pruned_under_a_reader_is_not_called_damaged(tmp_path):
    save(tmp_path, 1)
    checkpoint = inspect(committed(tmp_path)[0])
    save(tmp_path, 2, keep=1)
    with pytest.raises(UnreadableCheckpoint, match="pruned while it was being read, and the newest is step-00000002"):
        read(checkpoint)


def test_a_folder_that_another_host_has_just_created_is_waited_for(tmp_path, monkeypatch):
    monkeypatch.setenv(storage.VARIABLE, "60")
    answers = [False, True]
    with monkeypatch.context() as patch:
        patch.setattr(Path, "is_dir", lambda path: answers.pop(0))
        storage.make_folder(tmp_path)
    assert not answers


def test_a_long_wait_for_a_writer_lists_the_folder_at_most_once_a_second(tmp_path, monkeypatch):
    saving = BackgroundSave(SaveSpec(Fence(tmp_path), tmp_path, 1, {}, {}, [Writer(1, "late.h5", {})], 1), 0)
    pauses = []
    listings = []

    def wait(seconds):
        pauses.append(seconds)
        if sum(pauses) > 60:
            raise Cancelled

    saving._wake = SimpleNamespace(wait=wait)
    monkeypatch.setattr(os, "listdir", lambda path: listings.append(path) or [])
    with pytest.raises(Cancelled):
        next(saving._others())
    assert 30 < len(listings) <= 60
