"""Open MPI's files in shared memory: what killed ranks leave, and a folder for each job, so that no two share a file.

Each rank has a file /dev/shm/sm_segment.HOST.USER.JOB.RANK, named by 16 bits that are drawn from the launcher's process
number. Two jobs of a host that draw the same ones write to each other's messages and die of SIGSEGV, and so does a job
that finds the file of a rank that was killed (seen in Open MPI 5.0.11). It is rare, one pair of jobs in 65,536, but
a machine that starts thousands meets it.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
import time
from contextlib import suppress
from pathlib import Path

SHM = Path("/dev/shm")
OWN = "hpcdist-run-"
YOUNG = 60.0  # seconds: a job that is starting may not have mapped its files, or locked its folder


def find(folder: Path = SHM) -> list[Path]:
    """Segments of this user that no process of theirs has mapped; empty where there are none, or no such folder."""
    found = [path for path in folder.glob(f"sm_segment.*.{os.geteuid()}.*") if _old(path)]
    used = _mapped() if found else set()
    return [path for path in found if str(path) not in used]


def killed(folder: Path = SHM) -> int:
    """How many of them are of ranks that a launcher started, and that others therefore map."""
    return sum(not path.name.split(".")[-2].endswith("0000") for path in find(folder))


def remove(folder: Path = SHM) -> int:
    """Remove them, and folders of jobs that have ended; returns how many files there were."""
    found = find(folder)
    for path in found:
        path.unlink(missing_ok=True)
    for path in folder.glob(f"{OWN}*"):
        if _old(path) and (lock := _lock(path)) is not None:
            shutil.rmtree(path, ignore_errors=True)
            os.close(lock)
    return len(found)


def own_folder(folder: Path = SHM) -> Path:
    """A new folder for the files of one job, until this process, or the launcher that it becomes, has ended."""
    made = Path(tempfile.mkdtemp(prefix=OWN, dir=folder))
    if (lock := _lock(made)) is not None:
        os.set_inheritable(lock, True)
    return made


def _lock(path: Path) -> int | None:
    """Keep a folder from being removed until the descriptor that comes back is closed; None if another keeps it."""
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except OSError:  # another user's, or just removed
        return None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return None
    return descriptor


def _old(path: Path) -> bool:
    try:
        return time.time() - path.stat().st_mtime > YOUNG
    except FileNotFoundError:
        return False


def _mapped() -> set[str]:
    """Paths of all files that processes which we may look at have mapped."""
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has ended, or is another user's
            lines = (process / "maps").read_text().splitlines()
            found |= {line.split(maxsplit=5)[5] for line in lines if "sm_segment" in line}
    return found
