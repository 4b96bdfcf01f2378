"""Fencing: only the job that most recently took ownership of a checkpoint directory may modify it.

A rank can survive its killed launcher and still be writing after the next job has started. Each job therefore writes
a token into the directory at start-up, and checks under a lock that the token is still its own before it commits.
This is the fencing token of M. Kleppmann, "How to do distributed locking", 2016.

A `Store` writes its token only at its first save, because it may only read. OWNER therefore also says when its job
opened the directory, and a job that opened it earlier can no longer take it.
"""

from __future__ import annotations

import errno
import fcntl
import json
import math
import os
import socket
import stat
import struct
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

from hpcdist.checkpoint.reader import check_directory
from hpcdist.util.atomic_files import fsync, opened, write_text
from hpcdist.util.attribute_cache import refresh_name
from hpcdist.util.launcher_variables import job_of
from hpcdist.util.paths import anchored
from hpcdist.util.storage import NO_SPACE, exists, is_transient, make_folder, matching, may_write, retried

T = TypeVar("T")

OWNER, LOCK = "OWNER", "LOCK"
F_OFD_GETLK = 36  # from <linux/fcntl.h>; a Python that was built against an old C library lacks these
F_OFD_SETLK = 37
WHOLE_FILE = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)  # Linux's struct flock
UNLOCKED = struct.pack("hhqqi4x", fcntl.F_UNLCK, os.SEEK_SET, 0, 0, 0)
PATIENCE = 60.0  # lock timeout in seconds; the lock is normally held only for a rename
INVALID_OWNER = (PermissionError, ValueError, KeyError, TypeError)  # such an OWNER file is replaced
MAKE_ROOM = "to make room, resume with a lower --keep, run `hpcdist checkpoint prune`, or move to a larger disk"

_RELEASED: set[str] = set()  # the tokens of this process's closed stores


class FencedOut(RuntimeError):
    """Raised when another job has taken over the checkpoint directory, so this job may no longer modify it."""


class Fence:
    """A job's exclusive right to write to a checkpoint directory. Creating a `Fence` locks out the previous owner.

    If there is no space for the OWNER file, the job can read and prune, and takes over before its first write.

    Args:
        directory: The checkpoint directory. It is created if missing, and its file system must support locks.

    Attributes:
        token: The random ID (fencing token) that this job wrote to the directory's OWNER file.
        details: Further entries for that file.
        spared: Another run's checkpoints, which pruning neither counts nor removes.

    Raises:
        TimeoutError: Another process held the directory's lock for 60 s.
        OSError: The directory cannot be written or locked.
    """

    details: Mapping[str, str] = {}
    spared: frozenset[Path] = frozenset()

    def __init__(self, directory: Path) -> None:
        self._open(directory)
        self._take_over()

    def _open(self, directory: Path) -> None:
        self.directory = anchored(directory)
        self.token = uuid.uuid4().hex[:12]
        self._tokens = {self.token}  # those in OWNER that mean no later takeover: its own, and the one it found
        self._opened = time.time_ns()

    def _follow_owner(self) -> None:
        """Make this job later than the present owner, whatever the clocks of their hosts say."""
        with suppress(*INVALID_OWNER):
            owner = self._owner()
            self._tokens.add(owner["token"])
            self._opened = max(self._opened, owner.get("opened", 0) + 1)

    def _before_signing(self) -> None:
        self._follow_owner()

    @retried
    def _take_over(self) -> None:
        make_folder(self.directory)
        with suppress(PermissionError):  # a user may be allowed to enter the parent, but not to read it
            fsync(self.directory.parent)
        try:
            with lock(self.directory):
                _share(self.directory / LOCK)
                refresh_name(self.directory / OWNER)
                self._before_signing()
                self._sign()
        except PermissionError as error:
            advice = "in a folder that several users share, each needs `umask 002`, and its owner `chmod -R g+rwX`"
            raise PermissionError(error.errno, f"{error.strerror}; {advice}", error.filename) from error
        except OSError as error:
            if error.errno not in NO_SPACE or not matching(self.directory, "step-*"):
                raise

    def _owner(self) -> dict[str, Any]:
        """Return the content of the OWNER file, or nothing if there is none, as after a purge."""
        try:
            return json.loads((self.directory / OWNER).read_text(encoding="utf-8"))
        except FileNotFoundError as error:
            if OWNER in os.listdir(self.directory):
                raise OSError(errno.ESTALE, "it is listed, but was not found", error.filename) from None
            return {}

    def _sign(self) -> None:
        owner = {"token": self.token, **identity(), "opened": self._opened, **self.details}
        try:
            write_text(self.directory / OWNER, json.dumps(owner) + "\n", parents=False)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            raise OSError(error.errno, f"{error.strerror}; {MAKE_ROOM}", str(self.directory)) from error

    @retried
    def run(self, action: Callable[[], T], writes: bool = True) -> T:
        """Call `action` within `held`, and again after transient errors of the file system."""
        with self.held(writes):
            return action()

    @contextmanager
    def held(self, writes: bool = True) -> Iterator[None]:
        """Lock the checkpoint directory and check that this job still owns it. No job can take over inside the block.

        Args:
            writes: Whether the block adds anything. If not, it also runs on a full disk.

        Raises:
            FencedOut: Another job has taken over the checkpoint directory.
        """
        with lock(self.directory):
            refresh_name(self.directory / OWNER)
            owner = self.checked_owner()
            if writes and owner.get("token") != self.token:
                self._sign()
            yield

    def checked_owner(self) -> dict[str, Any]:
        """Return the content of OWNER, or raise `FencedOut`. Outside `held`, a cache may delay news of a takeover."""
        owner = self._owner()
        if owner and owner["token"] not in self._tokens and owner.get("opened", math.inf) >= self._opened:
            raise FencedOut(
                f"{self.directory} has been taken over by another run (process {owner['process']} on "
                f"{owner['host']}, job {owner['job']}, since {owner['time']}), so this run must stop; "
                "to run both, give each its own directory (for hpcdist train, --out and --checkpoint-dir)"
            )
        return owner


class DeferredFence(Fence):
    """A job's place in the order of a directory's owners. It changes nothing in the directory until `claim`."""

    @retried
    def __init__(self, directory: Path) -> None:
        check_directory(directory)
        self._open(directory)
        make_folder(directory)
        if not may_write(directory) and not matching(directory, "step-*"):
            self.claim()  # there is nothing to read either, so raise the error now
        refresh_name(directory / OWNER)
        self._follow_owner()

    def _before_signing(self) -> None:
        with suppress(*INVALID_OWNER):
            self.checked_owner()

    def claim(self) -> None:
        """Lock out the jobs that opened the directory earlier. Raises `FencedOut` if a later one has claimed it."""
        self._take_over()

    def release(self) -> None:
        """Note that this job will not save again."""
        _RELEASED.add(self.token)

    @retried
    def is_abandoned(self) -> bool:
        """Return whether the directory's owner is known to have ended, which only its own host can tell."""
        with suppress(FencedOut, *INVALID_OWNER):
            owner = self.checked_owner()
            is_local = owner.get("host") == socket.gethostname()
            return (
                not owner or owner["token"] in _RELEASED or (is_local and not exists(Path(f"/proc/{owner['process']}")))
            )
        return False


class CleaningFence(Fence):
    """The fence of a tool that only removes. It stops the owner, but not a later job that has yet to save."""

    def _before_signing(self) -> None:
        self._opened = 0
        self._follow_owner()


def _share(path: Path) -> None:
    """Let the group lock a file if it may write to the file's folder, and so could replace the file anyway."""
    mode = stat.S_IMODE(path.stat().st_mode)
    if path.parent.stat().st_mode & ~mode & stat.S_IWGRP:
        with suppress(OSError):  # it is another user's, or the file system has no modes
            path.chmod(mode | stat.S_IRGRP | stat.S_IWGRP)


def identity() -> dict[str, str | int]:
    """Return the host, PID, Slurm job ID and current time, which identify the owner of a checkpoint directory."""
    return {
        "host": socket.gethostname(),
        "process": os.getpid(),
        "job": job_of(os.environ),
        "time": time.strftime("%Y-%m-%d %H:%M:%S %z"),
    }


@contextmanager
def lock(directory: Path, patience: float = PATIENCE) -> Iterator[None]:
    """Hold an exclusive lock on the LOCK file of a checkpoint directory. The kernel releases it if the process dies.

    Raises:
        TimeoutError: The lock was not acquired within `patience` seconds.
        OSError: The file system does not support locks.
    """
    with opened(directory / LOCK, os.O_RDWR | os.O_CREAT) as descriptor:
        deadline = time.monotonic() + patience
        while not acquired(descriptor, directory):
            if time.monotonic() > deadline:
                raise TimeoutError(
                    f"{directory / LOCK}: another process has held this lock for {patience:g} s; "
                    "a run may be suspended or hung. Run fuser -v on the file to find the process"
                )
            time.sleep(0.02)
        try:
            yield
        finally:  # closing is not enough: a data worker that was forked meanwhile has the file open too
            with suppress(OSError):
                fcntl.fcntl(descriptor, F_OFD_SETLK, UNLOCKED)
            with suppress(OSError):
                fcntl.flock(descriptor, fcntl.LOCK_UN)


def acquired(descriptor: int, directory: Path) -> bool:
    """Try to lock a checkpoint directory's open LOCK file without blocking, and return whether that succeeded."""
    try:
        _lock(descriptor)
    except BlockingIOError:
        return False
    except OSError as error:
        if is_transient(error) and error.errno != errno.ENOLCK:
            raise
        raise OSError(
            error.errno,
            f"{directory}: the file system cannot lock files ({error.strerror}), so concurrent runs cannot be "
            "excluded; put --checkpoint-dir on a file system that supports fcntl locks or flock "
            "(Lustre: mount with -o flock)",
        ) from error
    return True


def _lock(descriptor: int) -> None:
    """Take an fcntl lock or, on a file system without those, a flock. GPFS keeps a flock local to its node."""
    try:
        fcntl.fcntl(descriptor, F_OFD_SETLK, WHOLE_FILE)  # unlike lockf, this also excludes other threads
    except OSError as error:
        if error.errno in (errno.EAGAIN, errno.EACCES):
            raise BlockingIOError from None
        if error.errno not in (errno.ENOSYS, errno.EINVAL, errno.EOPNOTSUPP):
            raise
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
