"""Invalid states, damaged files and failing system calls: the error that each gives, and what stays intact."""

import errno
import fcntl
import json
import os
import resource
import shutil
import sys

import h5py
import numpy as np
import pytest
from checkpoint_tool import failed, good, save
from mpi4py import MPI
from support.checkpoint_files import steps_in

from hpcdist.checkpoint import (
    DamagedCheckpoint,
    Fence,
    PerRank,
    Sharded,
    Store,
    UnreadableCheckpoint,
    collective,
    inspect,
    part,
    read,
    reader,
    regular,
    require_finite,
    saving,
    writer,
)
from hpcdist.checkpoint.fence import OWNER
from hpcdist.checkpoint.layout import DIGESTS, MANIFEST, STATE, Manifest, StoredPiece, canonical, digest, rows_file
from hpcdist.checkpoint.partner.memory import reserve
from hpcdist.checkpoint.pending import PendingSave
from hpcdist.checkpoint.shards import Shard
from hpcdist.checkpoint.tool import command, listing, owner
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.schedule.layout import Layout

WEIGHTS = np.arange(8.0)
ALL_ROWS = Layout.sharded(len(WEIGHTS), [0])


def failing(code):
    def fail(*arguments, **options):
        raise OSError(code, os.strerror(code))

    return fail


@pytest.fixture
def store(tmp_path):
    with Store(MPI.COMM_SELF, tmp_path, background=False, incremental=False) as opened:
        yield opened


def saved(store, step, state):
    store.save(step, state, {})
    return store.newest()[0]


# --- invalid states ---


@pytest.mark.parametrize(
    ("state", "message"),
    [
        ({"x": Shard(WEIGHTS, (9,), ((0, 9),))}, r"x has 8 elements, which does not fit the ranges \(\(0, 9\),\)"),
        ({"x": Shard(WEIGHTS, (8,), ((1, 9),))}, r"x has 8 elements, which does not fit the ranges \(\(1, 9\),\)"),
        ({"x": Sharded(WEIGHTS, Layout(8, ALL_ROWS.pieces, partial=True))}, "x has a partial layout; all-reduce it"),
        ({"a/b": WEIGHTS, "a": {"b": WEIGHTS}}, "a/b cannot be saved: .* its name is used twice"),
        (
            {"x": PerRank(WEIGHTS), "x/rank-00000": WEIGHTS},
            "x/rank-00000 names both a replicated array and a rank's PerRank array; rename one",
        ),
    ],
    ids=["too few elements", "range outside", "partial", "nested name", "per-rank name"],
)
def test_invalid_state_is_refused_and_the_store_stays_usable(store, state, message):
    with pytest.raises(AgreedError, match=message):
        store.save(1, state, {})
    assert not list(store.directory.glob("step-*"))
    assert saved(store, 1, {"x": WEIGHTS}).step == 1


@pytest.mark.parametrize(
    ("into", "message"),
    [
        ({"epoch": 0}, "the checkpoint has no entry epoch"),
        ({"model": {"bias": 0.5}}, "the checkpoint has no entry model/bias"),
        ({"model": {"w": "text"}}, "model/w is an array in the checkpoint, but a str here"),
        ({"model": [1]}, "model is a dict in the checkpoint, but a list here"),
        ({"optimizer": {}}, "optimizer/mean is sharded, so it must exist before the restore"),
    ],
)
def test_destination_with_another_nesting_is_refused(store, into, message):
    checkpoint = saved(store, 1, {"model": {"w": WEIGHTS}, "optimizer": {"mean": Sharded(WEIGHTS, ALL_ROWS)}})
    with pytest.raises(ArgumentError, match=message):
        store.restore(checkpoint, into)
    matching = {"model": {}}
    store.restore(checkpoint, matching)
    assert np.array_equal(matching["model"]["w"], WEIGHTS)


def test_require_finite_refuses_a_strided_view():
    with pytest.raises(ValueError, match=r"needs contiguous arrays, got strides \(16,\); pass its base"):
        require_finite(WEIGHTS[::2])


def test_repeated_step_updates_the_metadata(store):
    store.save(1, {"x": WEIGHTS}, {"loss": 1, "rate": 3})
    store.save(1, {"x": WEIGHTS}, {"loss": 2, "score": 4})
    checkpoint = store.newest()[0]
    assert checkpoint.metadata == {"loss": 2, "rate": 3, "score": 4}
    assert np.array_equal(read(checkpoint)["x"], WEIGHTS)


def test_repeated_step_with_another_shape_is_refused(store):
    checkpoint = saved(store, 1, {"x": WEIGHTS})
    with pytest.raises(AgreedError, match="already exists; a committed checkpoint is never overwritten"):
        store.save(1, {"x": WEIGHTS[:4]}, {})
    assert np.array_equal(read(checkpoint)["x"], WEIGHTS)


# --- damaged checkpoints ---


def test_restore_newest_sets_a_truncated_checkpoint_aside_with_a_warning(store, caplog):
    saved(store, 1, {"x": WEIGHTS})
    os.truncate(saved(store, 2, {"x": 2 * WEIGHTS}).path / STATE, 10)
    into = {"x": np.zeros(8)}
    assert store.restore_newest(into).step == 1
    assert np.array_equal(into["x"], WEIGHTS)
    assert "10 bytes" in caplog.text
    assert caplog.text.count("; set aside") == 1
    assert len(list(store.directory.glob("step-00000002.damaged-*"))) == 1


def test_checkpoint_that_rank_0_cannot_read_is_not_set_aside(store, monkeypatch):
    path = saved(store, 1, {"x": WEIGHTS}).path
    monkeypatch.setattr(reader, "open_state", failing(errno.EIO))
    with pytest.raises(AgreedError, match="cannot read the checkpoint"):
        store.put_aside(DamagedCheckpoint(path, "checksum mismatch on another node"))
    assert steps_in(store.directory) == [1]


def test_path_that_cannot_be_examined_is_unreadable_and_not_missing(tmp_path):
    with pytest.raises(UnreadableCheckpoint, match=os.strerror(errno.ENAMETOOLONG)):
        inspect(tmp_path / ("x" * 300))


@pytest.mark.parametrize("text", ["[]", "{}", '{"format": 0}'])
def test_json_without_a_known_format_is_not_a_manifest(text):
    with pytest.raises(ValueError, match=r"not a manifest of format \d+ to \d+"):
        Manifest.from_json(text)


def test_group_in_place_of_an_array_is_damage(store):
    checkpoint = saved(store, 1, {"x": WEIGHTS})
    with h5py.File(checkpoint.path / STATE, "w") as file:
        file.create_group("x")
    with pytest.raises(DamagedCheckpoint, match="it is not a dataset"):
        read(checkpoint)


@pytest.fixture
def by_formula(store, monkeypatch):
    """Return a checkpoint whose manifest has a `Split` instead of a list of pieces."""
    monkeypatch.setattr(regular, "LEAST_PIECES", 1)
    return saved(store, 1, {"x": Sharded(WEIGHTS, ALL_ROWS)})


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"parts": 2}, "array 'x' has an invalid split"),
        ({"first": 1}, "rows-00001.h5, which the manifest does not list"),
    ],
)
def test_split_that_does_not_match_the_files_is_damage(by_formula, change, message):
    file = by_formula.path / MANIFEST
    outer = json.loads(file.read_text())
    outer["manifest"]["arrays"]["x"]["split"].update(change)
    file.write_text(json.dumps(outer | {"digest": digest(canonical(outer["manifest"]))}))
    with pytest.raises(DamagedCheckpoint, match=message):
        inspect(by_formula.path)


def test_damaged_table_of_checksums_is_named(by_formula):
    with h5py.File(by_formula.path / rows_file(0), "r+") as file:
        file[DIGESTS][...] = 0
    with pytest.raises(DamagedCheckpoint, match=f"{rows_file(0)}: checksum mismatch in {DIGESTS}"):
        read(by_formula)


# --- the directory's lock and owner ---


def test_denied_takeover_explains_how_to_share_a_directory(tmp_path, monkeypatch):
    first = Fence(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", failing(errno.EACCES))  # file modes do not stop root
        with pytest.raises(PermissionError, match="Permission denied; in a folder that several users share"):
            Fence(tmp_path)
    assert first.checked_owner()["token"] == first.token


def test_owner_file_that_is_listed_but_not_found_is_not_taken_for_purged(tmp_path):
    fence = Fence(tmp_path)
    (tmp_path / OWNER).unlink()
    (tmp_path / OWNER).symlink_to("missing")
    with pytest.raises(OSError, match="it is listed, but was not found") as caught:
        fence.checked_owner()
    assert caught.value.errno == errno.ESTALE


def test_outage_while_locking_is_not_reported_as_a_lack_of_locks(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "fcntl", failing(errno.EIO))
    with pytest.raises(OSError, match=os.strerror(errno.EIO)) as caught:
        Fence(tmp_path)
    assert "cannot lock files" not in str(caught.value)


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("echo RUNNING", (True, "Slurm says that job 7 is RUNNING")),
        ("true", (False, "Slurm no longer lists job 7")),
        ("echo 'Invalid job id specified' >&2; exit 1", (False, "Slurm no longer lists job 7")),
    ],
)
def test_answer_of_squeue_decides_whether_the_owner_is_alive(tmp_path, monkeypatch, script, expected):
    (tmp_path / "squeue").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "squeue").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert owner._known_to_slurm("7") == expected


# --- failures during a save ---


def test_write_error_is_reported_even_if_the_owner_cannot_be_checked(store, monkeypatch):
    def fail(*arguments):
        (store.directory / OWNER).write_text("{")
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    saved(store, 1, {"x": WEIGHTS})
    monkeypatch.setattr(saving, "write_part", fail)
    with pytest.raises(AgreedError, match=os.strerror(errno.EROFS)):
        store.save(2, {"x": WEIGHTS}, {})
    assert [path.name for path in store.directory.glob("step-*")] == ["step-00000001"]


def test_interrupt_while_a_save_starts_leaves_the_store_usable(store, monkeypatch):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(saving.BackgroundSave, "start", interrupt)
        with pytest.raises(KeyboardInterrupt):
            store.save(1, {"x": WEIGHTS}, {})
    assert store._saving is None  # a wait for a thread that never started would hang
    saved(store, 2, {"x": WEIGHTS})
    assert steps_in(store.directory) == [2]


def test_pending_save_whose_files_were_removed_is_reported_as_lost_once(tmp_path, caplog):
    fence = Fence(tmp_path)
    spec = saving.SaveSpec(fence, writer.begin(fence, 1), 1, {}, {}, [], keep=1)
    on_rank_1 = saving.BackgroundSave(spec, 1)
    on_rank_1.start({})
    on_rank_1.abandon()
    pending = PendingSave(on_rank_1)
    pending.finish()
    pending.finish()
    assert caplog.text.count("is lost: RuntimeError: its unfinished files were removed") == 1


def test_checkpoint_that_cannot_be_deleted_is_reported_and_removed_later(tmp_path, monkeypatch, caplog):
    with Store(MPI.COMM_SELF, tmp_path, keep=1, background=False) as store:
        saved(store, 1, {"x": WEIGHTS})
        with monkeypatch.context() as patch:
            patch.setattr(shutil, "rmtree", failing(errno.EBUSY))
            saved(store, 2, {"x": WEIGHTS})
        assert f"cannot be removed, and keeps its space: {os.strerror(errno.EBUSY)}" in caplog.text
        assert steps_in(tmp_path) == [2]
        saved(store, 3, {"x": WEIGHTS})
    assert [path.name for path in tmp_path.glob("step-*")] == ["step-00000003"]


def test_draft_that_has_vanished_does_not_stop_the_removal_of_others(tmp_path, caplog):
    path = save(tmp_path)
    assert writer.discard(Fence(tmp_path), [tmp_path / "step-00000002.tmp-gone", path]) == [path]
    assert not list(tmp_path.glob("step-*"))
    assert "cannot be removed" not in caplog.text


@pytest.mark.parametrize("content", [bytes(WEIGHTS.nbytes), WEIGHTS.tobytes()[:-1]], ids=["a hole", "cut short"])
def test_write_that_was_silently_lost_is_found_by_reading_back(tmp_path, content):
    (tmp_path / STATE).write_bytes(content)
    piece = StoredPiece(file=STATE, start=0, stop=len(WEIGHTS), at=0, digest=digest(WEIGHTS))
    with pytest.raises(OSError, match="x does not read back as it was written"):
        part.read_back(tmp_path / STATE, 0, "x", [piece], WEIGHTS)


def test_shared_file_of_the_wrong_size_is_refused(tmp_path):
    (tmp_path / STATE).write_bytes(bytes(10))
    with pytest.raises(OSError, match="the file has 10 bytes, but 64 were written"):
        collective._make_durable(tmp_path / STATE, 64)


def test_failed_allocation_of_a_partner_copy_names_the_size(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "posix_fallocate", failing(errno.ENOSPC))
    with pytest.raises(OSError, match="cannot allocate 4 KiB for partner copies; earlier copies are") as caught:
        reserve(tmp_path / "share", 4096)
    assert (caught.value.errno, caught.value.filename) == (errno.ENOSPC, str(tmp_path / "share"))


# --- the command ---


@pytest.mark.parametrize("arguments", [("prune", "--keep", 1), ("verify", "--all")], ids=["prune", "verify"])
def test_one_checkpoint_is_refused_in_place_of_their_directory(tmp_path, arguments):
    assert "is a checkpoint; pass its parent directory" in failed(*arguments, save(tmp_path), code=2)
    assert steps_in(tmp_path) == [1]


def remove_before(monkeypatch, module, name, doomed):
    """Remove a checkpoint, as a running job's pruning would, just before a function is called on it."""
    real = getattr(module, name)

    def call(path):
        if path == doomed:
            shutil.rmtree(doomed)
        return real(path)

    monkeypatch.setattr(module, name, call)


@pytest.mark.parametrize("function", ["whole", "committed_at"])
def test_listing_omits_a_checkpoint_that_is_removed_meanwhile(tmp_path, monkeypatch, function):
    old, new = save(tmp_path, 1), save(tmp_path, 2)
    remove_before(monkeypatch, listing, function, old)
    text = good("list", tmp_path)
    assert new.name in text
    assert old.name not in text


def test_checkpoint_that_is_removed_meanwhile_does_not_fail_the_verification_of_all(tmp_path, monkeypatch):
    old, new = save(tmp_path, 1), save(tmp_path, 2)
    remove_before(monkeypatch, command, "read_manifest", old)
    assert f"{new}: intact" in good("verify", "--all", tmp_path)


@pytest.mark.parametrize("suffix", [".npz", ".safetensors"])
def test_export_that_cannot_be_written_names_the_file_and_keeps_the_old_one(tmp_path, monkeypatch, suffix):
    path, file = save(tmp_path / "saved", values={"parameters": np.zeros(1 << 18)}), tmp_path / f"model{suffix}"
    file.write_text("old")
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # the limit would truncate it
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, before[1]))
    try:
        text = failed("export", path, file)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert os.strerror(errno.EFBIG) in text
    assert str(file) in text
    assert file.read_text() == "old"
    assert set(tmp_path.iterdir()) == {file, tmp_path / "saved"}
