"""The lock of a checkpoint directory on file systems that lack one kind of lock."""

import errno
import fcntl

import pytest

from hpcdist.checkpoint.fence import Fence, FencedOut, lock


def unsupported(*_):
    raise OSError(errno.ENOSYS, "Function not implemented")


@pytest.mark.parametrize(
    ("name", "stand_in"),
    [("flock", unsupported), ("flock", lambda *_: None), ("fcntl", unsupported)],
    ids=["no flock", "a flock that excludes no one", "no fcntl locks"],
)
def test_one_kind_of_lock_is_enough(tmp_path, monkeypatch, name, stand_in):
    monkeypatch.setattr(fcntl, name, stand_in)
    first, second = Fence(tmp_path), Fence(tmp_path)
    with second.held(), pytest.raises(TimeoutError), lock(tmp_path, patience=0):
        pass
    with pytest.raises(FencedOut), first.held():
        pass


def test_file_system_without_any_locks_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", unsupported)
    monkeypatch.setattr(fcntl, "fcntl", unsupported)
    with pytest.raises(OSError, match="the file system cannot lock files"):
        Fence(tmp_path)
