"""Checkpoints with killed writers, corruption, full disks, and two runs competing for a directory."""

from __future__ import annotations

import errno
import json
import os
import shutil
import subprocess
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pytest
from checkpoint_writers import FACTS, arrays, newest_step, save, steps, writers
from support.checkpoint_files import flip
from support.matrix import WHOLE

from hpcdist.checkpoint import (
    DamagedCheckpoint,
    FencedOut,
    committed,
    fence,
    hdf5,
    inspect,
    newest,
    read,
    reader,
    saving,
    writer,
)
from hpcdist.checkpoint.layout import MANIFEST, STATE, directory_name, shapes_of
from hpcdist.checkpoint.partition import own_rows, writers_of
from hpcdist.checkpoint.saving import BackgroundSave, SaveSpec
from hpcdist.checkpoint.writer import claim
from hpcdist.util import atomic_files

__all__ = ["writers"]  # fixtures

KILLED = 9


# --- killed at every point --------------------------------------------------------------------------------


def die_at(call: int) -> None:
    """Exit abruptly, as on kill -9, just before this process's `call`-th file system change."""
    left = [call]

    def deadly(function: Callable[..., Any]) -> Callable[..., Any]:
        def call_or_die(*arguments: Any, **options: Any) -> Any:
            left[0] -= 1
            if left[0] == 0:
                os._exit(KILLED)
            return function(*arguments, **options)

        return call_or_die

    for name in ("mkdir", "rename", "replace", "fsync", "unlink", "rmdir", "open", "pwrite", "ftruncate"):
        setattr(os, name, deadly(getattr(os, name)))


def save_and_die(directory: Path, step: int, call: int, writers: int) -> bool:
    """Start a run and save in a child process; return whether the child was killed before it finished."""
    child = os.fork()
    if child == 0:
        try:
            die_at(call)
            save(claim(directory), step, keep=2, writers=writers)
            os._exit(0)
        finally:
            os._exit(1)  # an exception
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code in (0, KILLED)
    return code == KILLED


@pytest.mark.limit(300)
@pytest.mark.parametrize("writers", [1, pytest.param(3, marks=pytest.mark.long)])
def test_writer_killed_at_any_point_leaves_only_intact_checkpoints(tmp_path: Path, writers: int) -> None:
    start = tmp_path / "start"
    owner = claim(start)
    for step in (1, 2):
        save(owner, step, keep=2, writers=writers)
    found, every = [], 1 if WHOLE else 3
    for call in range(1, 300, every):
        directory = tmp_path / str(call)
        shutil.copytree(start, directory)
        killed = save_and_die(directory, 3, call, writers)
        steps(directory)  # every committed checkpoint is intact even before cleanup

        owner = claim(directory)
        found.append(newest_step(directory))
        save(owner, 4, keep=2, writers=writers)
        assert steps(directory) == [found[-1], 4]
        assert not list(directory.glob("*.tmp-*"))
        if not killed:
            break
    assert not killed
    assert set(found) == {2, 3}
    if writers == 1:  # with several writers the call order is nondeterministic
        assert found == sorted(found)  # 2 until the commit, 3 from then on
    assert found.count(2) > 10 // every
    assert found.count(3) > 5 // every


# --- damage -----------------------------------------------------------------------------------------------


def flip_value(path: Path) -> None:
    with h5py.File(path / STATE, locking=False) as file:
        offset = file["parameters"].id.get_offset()
    flip(path / STATE, offset + 4001)


def zero_page(path: Path) -> None:
    with open(path / STATE, "r+b") as file:
        file.seek(-4096, os.SEEK_END)
        file.write(bytes(4096))


def edit_facts(path: Path) -> None:
    outer = json.loads((path / MANIFEST).read_text())
    outer["manifest"]["facts"]["list"][0] = 7
    (path / MANIFEST).write_text(json.dumps(outer))


DAMAGES: dict[str, tuple[Callable[[Path], Any], str]] = {
    "truncated": (
        lambda path: os.truncate(path / STATE, (path / STATE).stat().st_size - 1),
        "bytes, .* were written",
    ),
    "bit flipped": (flip_value, "checksum mismatch in .*parameters"),
    "header flipped": (lambda path: flip(path / STATE, 9), "cannot be read"),
    "page zeroed": (zero_page, "checksum mismatch|cannot be read"),
    "state lost": (lambda path: (path / STATE).unlink(), "is missing"),
    "manifest lost": (lambda path: (path / MANIFEST).unlink(), "manifest.json is missing"),
    "manifest cut": (lambda path: os.truncate(path / MANIFEST, 100), "manifest.json"),
    "manifest emptied": (lambda path: os.truncate(path / MANIFEST, 0), "manifest.json"),
    "facts edited": (edit_facts, "does not match its digest"),
    "a file": (lambda path: (shutil.rmtree(path), path.touch()), "is not a directory"),
    "manifest a directory": (lambda path: ((path / MANIFEST).unlink(), (path / MANIFEST).mkdir()), "Is a directory"),
    "emptied": (lambda path: [file.unlink() for file in path.iterdir()], "manifest.json is missing"),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_checkpoint_is_reported_skipped_and_set_aside(tmp_path: Path, damage: str) -> None:
    harm, why = DAMAGES[damage]
    save(claim(tmp_path), 1)
    path = save(claim(tmp_path), 2)
    harm(path)
    with pytest.raises(DamagedCheckpoint, match=why) as damaged:
        read(inspect(path))
    assert damaged.value.path == path

    owner = claim(tmp_path)
    writer.set_aside(owner, path)
    assert newest_step(tmp_path) == 1

    save(owner, 2, keep=1)  # the run reaches the same step again
    assert steps(tmp_path) == [2]
    assert len(list(tmp_path.glob("step-00000002.damaged-*"))) == 1


def test_corruption_during_write_is_detected_on_read(
    tmp_path: Path, writers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    pwrite = os.pwrite

    def write_badly(descriptor: int, raw: Any, offset: int) -> int:
        bad = bytearray(raw)
        bad[-1] ^= len(bad) > 6000  # the parameters
        return pwrite(descriptor, bad, offset)

    monkeypatch.setattr(os, "pwrite", write_badly)
    path = save(claim(tmp_path), 2, writers=writers)
    monkeypatch.undo()
    with pytest.raises(DamagedCheckpoint, match="checksum mismatch"):
        read(inspect(path))


def test_old_checkpoints_are_kept_if_the_new_one_cannot_be_written(
    tmp_path: Path, writers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner = claim(tmp_path)
    save(owner, 1, keep=1)

    def fail(descriptor: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="could not be written; earlier checkpoints are unaffected"):
        save(owner, 2, keep=1, writers=writers)
    monkeypatch.undo()
    assert steps(tmp_path) == [1]
    assert not list(tmp_path.glob("*.tmp-*"))


@pytest.mark.parametrize("code", [errno.EACCES, errno.EIO])
def test_a_checkpoint_that_cannot_be_read_is_reported_and_never_passed_over_by_a_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    save(claim(tmp_path), 1)
    bad = save(claim(tmp_path), 2)
    read_text = Path.read_text

    def fail(path: Path, **options: Any) -> str:
        if path.parent == bad:
            raise OSError(code, os.strerror(code), str(path))
        return read_text(path, **options)

    monkeypatch.setattr(Path, "read_text", fail)
    checkpoint, damaged = newest(tmp_path)
    assert checkpoint
    assert checkpoint.step == 1
    assert os.strerror(code) in str(damaged[0])
    with pytest.raises(reader.UnreadableCheckpoint, match="nothing was changed"):
        reader.newest_to_resume(tmp_path)


def test_finding_the_newest_checkpoint_modifies_nothing(tmp_path: Path) -> None:
    save(claim(tmp_path), 1)
    (save(claim(tmp_path), 2) / MANIFEST).unlink()
    before = sorted(tmp_path.rglob("*"))
    checkpoint, damaged = newest(tmp_path)
    assert checkpoint
    assert (checkpoint.step, len(damaged)) == (1, 1)
    assert sorted(tmp_path.rglob("*")) == before


def test_checkpoint_pruned_during_a_scan_is_not_reported_as_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner = claim(tmp_path)
    save(owner, 1)

    def go_on_meanwhile(path: Path) -> Any:
        if path.name == directory_name(1):
            save(owner, 2, keep=1)
        return inspect(path)

    monkeypatch.setattr(reader, "inspect", go_on_meanwhile)
    checkpoint, damaged = newest(tmp_path)
    assert checkpoint
    assert checkpoint.step == 2
    assert not damaged


@pytest.mark.parametrize("room", [0, 3000])
def test_full_disk_raises_and_preserves_existing_checkpoints(
    tmp_path: Path, writers: int, monkeypatch: pytest.MonkeyPatch, room: int
) -> None:
    owner = claim(tmp_path)
    save(owner, 1)
    pwrite = os.pwrite

    def fill(descriptor: int, raw: Any, offset: int) -> int:
        if offset + len(raw) > room:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return pwrite(descriptor, raw, offset)

    monkeypatch.setattr(os, "pwrite", fill)
    with pytest.raises(OSError, match=r"No space left.*are unaffected.*\.h5"):
        save(owner, 2, writers=writers)
    monkeypatch.undo()
    assert steps(tmp_path) == [1]
    assert not list(tmp_path.glob("*.tmp-*"))
    save(owner, 2, writers=writers)
    assert steps(tmp_path) == [1, 2]


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("mount"), reason="only root can make a small disk")
def test_full_tmpfs_raises_and_later_saves_succeed(tmp_path: Path, writers: int) -> None:
    mount = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4M", "none", str(tmp_path)], capture_output=True)
    if mount.returncode:
        pytest.skip(f"cannot mount here: {mount.stderr.decode()}")
    try:
        owner = claim(tmp_path)
        save(owner, 1)
        with pytest.raises(OSError, match="No space left"):
            save(owner, 2, state={"large": np.ones(1_000_000)}, writers=writers)
        save(owner, 3, writers=writers)
        assert steps(tmp_path) == [1, 3]
    finally:
        subprocess.run(["umount", str(tmp_path)], check=True)


# --- two runs ---------------------------------------------------------------------------------------------


def test_a_run_that_was_replaced_cannot_commit(tmp_path: Path) -> None:
    old = claim(tmp_path)
    save(old, 1)
    new = claim(tmp_path)
    with pytest.raises(FencedOut, match="taken over by another run"):
        save(old, 2)
    assert not list(tmp_path.glob("*.tmp-*"))
    save(new, 2)
    assert steps(tmp_path) == [1, 2]
    assert json.loads((tmp_path / fence.OWNER).read_text())["token"] == new.token


@pytest.mark.parametrize(("module", "function"), [(hdf5, "write_blocks"), (writer, "fsync")], ids=["early", "late"])
def test_a_run_replaced_while_it_writes_cannot_commit(
    tmp_path: Path, writers: int, monkeypatch: pytest.MonkeyPatch, module: Any, function: str
) -> None:
    old = claim(tmp_path)
    do = getattr(module, function)
    replaced = []

    def be_replaced(*arguments: Any, **options: Any) -> None:
        do(*arguments, **options)
        if not replaced:
            replaced.append(claim(tmp_path))

    monkeypatch.setattr(module, function, be_replaced)
    with pytest.raises(FencedOut, match="taken over by another run"):
        save(old, 1, writers=writers)
    monkeypatch.undo()
    assert committed(tmp_path) == []
    save(claim(tmp_path), 1)
    assert steps(tmp_path) == [1]


def test_a_run_that_was_replaced_cannot_prune(tmp_path: Path) -> None:
    old = claim(tmp_path)
    save(old, 1)
    save(claim(tmp_path), 2)
    with pytest.raises(FencedOut):
        writer.prune(old, keep=1)
    assert steps(tmp_path) == [1, 2]


def test_leftover_drafts_of_other_runs_are_removed_and_own_drafts_are_kept(tmp_path: Path) -> None:
    owner = claim(tmp_path)
    dead, own = tmp_path / "step-00000009.tmp-dead", tmp_path / f"step-00000009.tmp-{owner.token}"
    for path in (dead, own):
        path.mkdir()
        (path / STATE).write_bytes(b"half")
    writer.remove_leftovers(owner)
    assert not dead.exists()
    assert own.exists()


def test_waiting_for_a_held_lock_times_out(tmp_path: Path) -> None:
    claim(tmp_path)
    with (
        fence.lock(tmp_path),
        pytest.raises(TimeoutError, match="another process has held this lock"),
        fence.lock(tmp_path, patience=0.05),
    ):
        pass


def test_the_lock_of_a_killed_process_is_free(tmp_path: Path) -> None:
    child = os.fork()
    if child == 0:
        with fence.lock(tmp_path):
            os._exit(KILLED)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == KILLED  # confirms that the child held the lock
    with fence.lock(tmp_path, patience=0.05):
        pass


# --- incremental checkpoints ------------------------------------------------------------------------------


def test_pending_save_fails_when_another_run_takes_over(tmp_path: Path) -> None:
    owner, state = claim(tmp_path), arrays(1)
    order = SaveSpec(owner, writer.begin(owner, 1), 1, FACTS, shapes_of(state), writers_of(state, range(2), 2), 3)
    root = BackgroundSave(order, 0)
    root.start(own_rows(state, order.share(0)))
    root.wait_written()
    claim(tmp_path)  # the second part never arrives
    with pytest.raises(FencedOut):
        root.outcome()


def test_commit_may_overtake_the_flush_of_a_marker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    is_committed = threading.Event()
    conclude = saving.conclude

    def conclude_and_tell(*arguments):
        path = conclude(*arguments)
        is_committed.set()
        return path

    def write_and_flush_late(path, text, parents):
        with suppress(FileNotFoundError):
            atomic_files.write_text(path, text, parents)
        assert is_committed.wait(60)
        atomic_files.fsync(path.parent)

    monkeypatch.setattr(saving, "conclude", conclude_and_tell)
    monkeypatch.setattr(saving, "write_text", write_and_flush_late)
    save(writer.claim(tmp_path), 1, writers=2)
    assert steps(tmp_path) == [1]
