"""A store that only restores leaves a run alone, and of two that save, the later one wins."""

import errno
import os
import time

import h5py
import numpy as np
import pytest
from mpi4py import MPI

from hpcdist import AgreedError, Run
from hpcdist.checkpoint import Store, committed, inspect, newest, read, reader, saving, store, writer
from hpcdist.checkpoint.tool.prune import prune
from hpcdist.data.files import close_file, open_file

COMM = MPI.COMM_SELF


def state(value=0):
    return {"w": np.full(1000, value)}


def opened(folder, *steps, keep=3):
    result = Store(COMM, folder, keep, background=False)
    for step in steps:
        result.save(step, state(step))
    return result


def values(paths):
    return [int(read(inspect(path))["w"][0]) for path in sorted(paths)]


def snapshot(folder):
    return {path: (path.stat().st_ino, path.stat().st_ctime_ns) for path in (folder, *folder.rglob("*"))}


def test_a_reader_changes_nothing_even_if_it_meets_drafts_and_damage(tmp_path):
    live = opened(tmp_path, 1, 2, 3)
    writer.begin(live.fence, 4)
    os.truncate(tmp_path / "step-00000003/state.h5", 10)
    flipped = tmp_path / "step-00000002/state.h5"
    flipped.write_bytes(flipped.read_bytes()[:-1] + b"x")
    before = snapshot(tmp_path)
    later = opened(tmp_path, keep=1)
    assert later.restore_newest(state()).step == 1
    with pytest.raises(AgreedError, match="never overwritten"):
        later.save(1, state(9))
    assert snapshot(tmp_path) == before
    live.fence.run(tuple)
    later.save(2, state(20))
    assert values(committed(tmp_path)) == [20]
    assert len([*tmp_path.glob("*.damaged-*")]) == 2


def test_a_run_that_only_restores_leaves_the_training_alone(tmp_path):
    weights = np.zeros(2)
    run = Run(tmp_path, weights=weights, save_every=1, comm=COMM)
    for step, _ in run.enumerate(range(4)):
        Run(tmp_path, weights=(seen := np.zeros(2)), comm=COMM, harmless=[] if step else ["checkpoint"]).finish()
        assert seen[0] == step
        weights += 1
    assert newest(str(tmp_path))[0].step == 4


@pytest.mark.parametrize("step", [2, 3, 9])
def test_the_later_store_sets_aside_what_was_committed_since_its_restore(tmp_path, monkeypatch, step):
    earlier = opened(tmp_path, 1)
    monkeypatch.setattr(time, "time_ns", lambda: 0)  # the later one's host has a wrong clock
    later = opened(tmp_path, keep=1)
    later.restore_newest(state())
    for each in (3, 4):
        earlier.save(each, state(each))
    for each in (step, 10):
        later.save(each, state(-each))
    with pytest.raises(AgreedError, match="taken over"):
        earlier.save(11, state())
    assert values(committed(tmp_path)) == [-10]
    assert values(tmp_path.glob("*.superseded-*")) == [3, 4]


@pytest.mark.parametrize("earlier_is_first", [False, True])
def test_the_later_store_wins_whichever_saves_first(tmp_path, earlier_is_first):
    earlier, later = opened(tmp_path), opened(tmp_path)
    if earlier_is_first:
        earlier.save(1, state(1))
    later.save(1, state(-1))
    with pytest.raises(AgreedError, match="taken over"):
        earlier.save(2, state(2))
    later.save(2, state(-2))
    assert values(committed(tmp_path)) == [-1, -2]


def test_a_failed_first_save_leaves_the_earlier_jobs_checkpoint(tmp_path, monkeypatch):
    def fail(*arguments):
        raise OSError(errno.EFBIG, "too large")

    earlier, later = opened(tmp_path, 1, keep=1), opened(tmp_path)
    earlier.save(2, state(2))
    monkeypatch.setattr(saving, "write_part", fail)
    with pytest.raises(AgreedError, match="too large"):
        later.save(2, state())
    assert values(committed(tmp_path)) == [2]


def test_pruning_by_hand_stops_the_owner_but_not_a_job_that_has_yet_to_save(tmp_path):
    owner, successor = opened(tmp_path, 1, 2), opened(tmp_path)
    prune(tmp_path, 1, force=True)
    with pytest.raises(AgreedError, match="taken over"):
        owner.save(3, state())
    successor.save(3, state(3))
    assert values(committed(tmp_path)) == [2, 3]


def test_a_reader_whose_checkpoint_is_pruned_gets_the_next(tmp_path, monkeypatch):
    live = opened(tmp_path, 1, keep=1)
    restore = store.restore
    monkeypatch.setattr(store, "restore", lambda *arguments: live.save(2, state(2)) or restore(*arguments))
    assert opened(tmp_path).restore_newest(state()).step == 2


@pytest.mark.parametrize("options", [{}, {"locking": False}, {"mode": "r+"}], ids=str)
def test_the_programs_own_h5py_may_open_a_file_before_or_after(tmp_path, options):
    live = opened(tmp_path, 1, 2)
    path = tmp_path / "step-00000002/state.h5"
    before = open_file(path)
    with h5py.File(path, **options) as own:
        assert live.restore_newest(state()).step == 2
        close_file(before)
        assert own["w"][0] == 2


@pytest.mark.parametrize("error", [OSError("file is already open for write"), RuntimeError("no memory"), TypeError()])
def test_an_error_that_proves_no_damage_sets_nothing_aside(tmp_path, monkeypatch, error):
    def fail(path):
        raise error

    live = opened(tmp_path, 1, 2)
    monkeypatch.setattr(reader, "open_state", fail)
    with pytest.raises(AgreedError, match="cannot read the checkpoint"):
        live.restore_newest(state())
    assert len(committed(tmp_path)) == 2


def test_a_commit_is_flushed_before_the_save_returns(tmp_path, monkeypatch):
    flushed = []
    monkeypatch.setattr(writer, "fsync", lambda path: flushed.append((path, len(committed(tmp_path)))))
    opened(tmp_path, 1)
    assert (tmp_path, 1) in flushed
