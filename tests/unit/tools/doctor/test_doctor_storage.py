"""The doctor's storage checks: mounts, visibility, free space, atomic renames and locks."""

import errno
import os
import threading
from pathlib import Path

import pytest

from hpcdist.tools.doctor import shared_files, storage
from hpcdist.tools.doctor.finding import FAIL, OK, SKIP, WARN
from hpcdist.util.host import mounts
from hpcdist.util.host.mounts import Mount

EXT4 = Mount("ext4", "/")


TABLE = r"""/dev/vda / ext4 rw 0 0
mds@tcp:/scratch /scratch lustre rw,localflock,lazystatfs 0 0
server:/home /home nfs4 rw,vers=4.2,local_lock=none 0 0
/dev/sdb /my\040disk xfs rw 0 0
mds@tcp:/scratch /scratch lustre rw,flock 0 0
nas:/home /données\040数据 nfs4 rw 0 0
"""


@pytest.fixture
def mounted(tmp_path, monkeypatch):
    (tmp_path / "self").mkdir()
    (tmp_path / "self/mounts").write_text(TABLE)
    monkeypatch.setattr("psutil.PROCFS_PATH", str(tmp_path))


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/scratch/me/run", "lustre at /scratch (flock)"),  # a later mount hides an earlier one
        ("/scratch2", "ext4 at /"),
        ("/home", "nfs4 at /home"),
        ("/my disk/x", "xfs at /my disk"),
    ],
)
def test_the_mount_of_a_path_is_the_innermost(mounted, path, expected):
    assert str(mounts.mount_of(Path(path))) == expected


def test_a_mount_point_may_have_any_letters(mounted):
    assert mounts.mount_of(Path("/données 数据/run")).kind == "nfs4"


def test_the_mount_of_proc_is_proc():
    assert mounts.mount_of(Path("/proc/self")).kind == "proc"


def test_a_host_that_does_not_see_the_directory_is_named():
    kinds = {"n1": EXT4, "n2": Mount("tmpfs", "/tmp")}
    found = storage.judge_shared({"n1": 0.0, "n2": None}, kinds)
    assert found.level == FAIL
    assert "n2 did not see" in found.found
    assert "tmpfs at /tmp" in found.found
    assert storage.judge_shared({"n1": 0.0, "n2": 0.1}, kinds).level == OK
    assert storage.judge_shared({"n1": 0.0, "n2": 3.0}, kinds).level == WARN
    assert storage.judge_shared({"n1": 0.0}, kinds).level == SKIP


class Clock:
    """A replacement for the module `time` that advances only in `sleep`, and then calls `after_sleep`."""

    def __init__(self, after_sleep):
        self.now = 0.0
        self.after_sleep = after_sleep

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds
        self.after_sleep()


def test_file_visibility_delay_is_measured(tmp_path, monkeypatch):
    def create_late():
        if clock.now > 0.19:
            (tmp_path / "late").touch()

    clock = Clock(create_late)
    monkeypatch.setattr(storage, "time", clock)
    assert storage.delay(tmp_path / "late") == pytest.approx(0.2)
    assert storage.delay(tmp_path / "never", patience=0.1) is None


def test_low_disk_space_and_in_memory_file_systems_warn():
    assert storage.judge_space(1 << 20, 1 << 40, -1).level == WARN
    assert storage.judge_space(1 << 40, 1 << 41, 10).level == WARN
    assert storage.judge_space(1 << 40, 1 << 41, -1).level == OK
    assert storage.judge_mounts(Path("/x"), {"n1": EXT4, "n2": Mount("tmpfs", "/x")}).level == WARN


def seen_while(write, path):
    """Return a reader's observations while `write` replaces the file in another thread."""
    path.write_text("0\n" * shared_files.LINES)
    writer = threading.Thread(target=write, args=[path])
    writer.start()
    seen = shared_files.read_often(path, patience=120)
    writer.join()
    return seen


def test_renames_on_this_file_system_are_atomic(tmp_path):
    seen = seen_while(shared_files.replace_often, tmp_path / "file")
    assert seen.last
    assert shared_files.judge_renames({"rank 1": seen}).level == OK


def write_over(path):
    for version in range(1, shared_files.VERSIONS):
        path.write_text("")
        yield
        path.write_text(f"{version}\n" * shared_files.LINES)


def remove_and_write(path):
    for version in range(1, shared_files.VERSIONS):
        path.unlink()
        yield
        path.write_text(f"{version}\n" * shared_files.LINES)


@pytest.mark.parametrize("write", [write_over, remove_and_write])
def test_non_atomic_replacement_is_detected(write, tmp_path, monkeypatch):
    path = tmp_path / "file"
    path.write_text("0\n" * shared_files.LINES)
    writer = write(path)
    monkeypatch.setattr(shared_files, "time", Clock(lambda: next(writer, None)))
    seen = shared_files.read_often(path)
    assert seen.torn or seen.missing
    assert shared_files.judge_renames({"rank 1": seen}).level == FAIL


def test_reader_that_only_sees_the_old_file_warns(tmp_path):
    (tmp_path / "file").write_text("0\n" * shared_files.LINES)
    assert (
        shared_files.judge_renames({"rank 1": shared_files.read_often(tmp_path / "file", patience=0.0)}).level == WARN
    )


def test_a_lock_that_is_held_is_refused(tmp_path):
    with shared_files.ExitStack() as held:
        descriptor = held.enter_context(shared_files.opened(tmp_path / "fcntl-locks", os.O_RDWR | os.O_CREAT))
        assert shared_files.fence.acquired(descriptor, tmp_path)
        assert shared_files.attempts(tmp_path)["fcntl locks"] == shared_files.REFUSED
    assert shared_files.attempts(tmp_path)["fcntl locks"] == shared_files.GRANTED


@pytest.mark.parametrize(
    ("taken", "other", "level"),
    [
        (shared_files.GRANTED, shared_files.REFUSED, OK),
        (shared_files.GRANTED, shared_files.GRANTED, FAIL),
        (os.strerror(errno.ENOLCK), shared_files.REFUSED, FAIL),
        (shared_files.GRANTED, os.strerror(errno.ENOSYS), FAIL),
    ],
)
def test_file_locking_verdicts(taken, other, level):
    found = shared_files.judge_lock(
        "fcntl locks", taken, {"rank 2 on n2": other}, {"n1": Mount("lustre", "/s", ("localflock",))}
    )
    assert found.level == level
    if level == FAIL:
        assert "localflock" in found.found
        assert "-o flock" in found.todo
        flock = shared_files.judge_lock("flock", taken, {"rank 2 on n2": other}, {"n1": EXT4})
        assert flock.level == WARN
