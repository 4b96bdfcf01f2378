"""The lock of a checkpoint directory on file systems that lack flock."""

import errno
import fcntl

import pytest

from hpcdist.checkpoint.fence import Fence, FencedOut, lock


def unsupported(*_):
    raise OSError(errno.ENOSYS, "Function not implemented")


def test_fcntl_locks_take_the_place_of_flock(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", unsupported)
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
