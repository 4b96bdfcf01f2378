"""Remove stale Open MPI shared-memory segments, and give each job a private directory for its segments.

Each rank creates /dev/shm/sm_segment.HOST.USER.JOB.RANK, where JOB holds 16 bits derived from the launcher's PID. Two
jobs on a host that get the same value overwrite each other's messages and crash with SIGSEGV. So does a job that finds
the file of a killed rank (observed with Open MPI 5.0.11). Only one pair of jobs in 65,536 collides, but a machine that
starts thousands of jobs will hit it.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
import time
from pathlib import Path

SHM = Path("/dev/shm")
OWN = "hpcdist-run-"
GRACE_PERIOD = 60.0  # grace period in seconds: a starting job may not have mapped its files or locked its directory yet


def find(folder: Path = SHM) -> list[Path]:
    """Return this user's stale Open MPI shared-memory files in `folder`: mapped by no process and over 60 s old."""
    segments = [path for path in folder.glob(f"sm_segment.*.{os.geteuid()}.*") if _old(path)]
    used = _mapped() if segments else set()
    return [path for path in segments if str(path) not in used]


def killed(folder: Path = SHM) -> int:
    """Count the stale Open MPI shared-memory files in `folder` that a new job could map by mistake.

    Files left by processes that were started without a launcher are not counted.
    """
    return sum(not path.name.split(".")[-2].endswith("0000") for path in find(folder))


def remove(folder: Path = SHM) -> int:
    """Delete stale Open MPI shared-memory files and the directories of finished jobs. Return the number of files."""
    segments = find(folder)
    for path in segments:
        path.unlink(missing_ok=True)
    for path in folder.glob(f"{OWN}*"):
        if _old(path) and (lock := _lock(path)) is not None:
            shutil.rmtree(path, ignore_errors=True)
            os.close(lock)
    return len(segments)


def own_folder(folder: Path = SHM) -> Path:
    """Create and return a private directory in `folder` for one job's Open MPI shared-memory files.

    A lock protects the directory from clean-up until this process exits. The lock is inherited across exec.
    """
    made = Path(tempfile.mkdtemp(prefix=OWN, dir=folder))
    if (lock := _lock(made)) is not None:
        os.set_inheritable(lock, True)
    return made


def _lock(path: Path) -> int | None:
    """Lock a directory against removal until the returned descriptor is closed. Return None if that fails."""
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except OSError:  # owned by another user, or just removed
        return None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return None
    return descriptor


def _old(path: Path) -> bool:
    try:
        return time.time() - path.stat().st_mtime > GRACE_PERIOD
    except FileNotFoundError:
        return False


def _mapped() -> set[str]:
    """Return the paths of all files mapped by processes that this user can inspect."""
    import psutil  # most launches find no segments, and start faster without it

    processes = psutil.process_iter(["memory_maps"], ad_value=())
    return {mapping.path for process in processes for mapping in process.info["memory_maps"]}
