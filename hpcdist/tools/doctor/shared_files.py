"""Checks that renames are atomic and file locks are exclusive across the hosts that share a directory.

Checkpoints depend on both. A checkpoint is committed by renaming over a file that other processes may be reading, and a
lock held by one rank must exclude processes on all hosts.
"""

from __future__ import annotations

import errno
import fcntl
import os
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from hpcdist.checkpoint import fence
from hpcdist.tools.doctor.finding import FAIL, OK, SKIP, WARN, Finding, listing
from hpcdist.tools.doctor.job import Job
from hpcdist.util.atomic_files import opened
from hpcdist.util.host.mounts import Mount

VERSIONS = 40
PAUSE = 0.01  # seconds between two renames
PATIENCE = 5.0  # seconds that a reader waits for the last version to become visible
LINES = 512  # identical lines per test file, so that a mix of two versions can be detected


@dataclass
class ReadStats:
    """The observations of one rank that reads a file while rank 0 repeatedly replaces it.

    Attributes:
        reads: Total number of read attempts.
        missing: Reads that found no file.
        torn: Reads that returned an incomplete file or a mix of versions.
        stale: Reads that failed with a stale file handle (ESTALE).
        last: Whether the reader saw the final version.
    """

    reads: int = 0
    missing: int = 0
    torn: int = 0
    stale: int = 0
    last: bool = False


def check_renames(job: Job, folder: Path, sees: Sequence[bool]) -> list[Finding]:
    """Test rename atomicity: rank 0 repeatedly replaces a file in `folder` while one rank per host reads it.

    `sees` tells for each rank whether `folder` is visible to it. Collective over `job.comm`.
    """
    path = folder / "renamed"
    readers = readers_of(job, sees)
    if not readers:
        return [Finding(SKIP, "rename", "needs a second rank that can see the directory")]
    job.ask_rank_0("write a file", lambda: _replace(path, 0))

    def read_file() -> ReadStats | None:
        if job.rank == 0:
            replace_often(path)
        return read_often(path) if job.rank in readers else None

    answers = job.ask("replace and read a file concurrently", read_file)
    return [judge_renames({f"rank {rank} on {job.host(rank)}": seen for rank, seen in enumerate(answers) if seen})]


def readers_of(job: Job, sees: Sequence[bool]) -> list[int]:
    """Choose the ranks that test file sharing with rank 0: one other rank on its host, and one on each other host.

    `sees` tells for each rank whether the test directory is visible to it. Ranks that cannot see it are left out.
    """
    others = [*job.nodes[job.node[0]][1:2], *(head for head in job.heads if job.node[head] != job.node[0])]
    return [rank for rank in others if sees[rank]]


def _replace(path: Path, version: int) -> None:
    draft = path.with_name(f"draft-{version}")
    draft.write_text(f"{version}\n" * LINES)
    os.replace(draft, path)


def replace_often(path: Path) -> None:
    """Rename a series of numbered files over `path`, so that concurrent readers can test rename atomicity."""
    for version in range(1, VERSIONS):
        _replace(path, version)
        time.sleep(PAUSE)


def read_often(path: Path, patience: float = PATIENCE) -> ReadStats:
    """Read `path` repeatedly while rank 0 replaces it, and count missing, partial and stale reads.

    Stops when the final version of the file appears, or `patience` seconds after that version was due.
    """
    seen = ReadStats()
    give_up = time.monotonic() + VERSIONS * PAUSE + patience
    while not seen.last and time.monotonic() < give_up:
        seen.reads += 1
        try:
            _judge_text(path.read_text(), seen)
        except FileNotFoundError:
            seen.missing += 1
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
            seen.stale += 1
        time.sleep(PAUSE / 10)
    return seen


def _judge_text(text: str, seen: ReadStats) -> None:
    lines = text.splitlines()
    if len(lines) != LINES or len(set(lines)) != 1:
        seen.torn += 1
    else:
        seen.last = lines[0] == str(VERSIONS - 1)


def judge_renames(readers: Mapping[str, ReadStats]) -> Finding:
    """Evaluate the rename atomicity test from what each reading rank observed.

    A missing or partial file is a failure. Stale file handles, or never seeing the final version, give a warning.
    """
    broken = [f"{reader}: {seen.missing} missing and {seen.torn} torn files in {seen.reads} reads"
              for reader, seen in readers.items() if seen.missing or seen.torn]  # fmt: skip
    if broken:
        return Finding(
            FAIL,
            "rename",
            f"a rename over a file is not atomic. {listing(broken, 3)}",
            "checkpoints are committed by a rename, so a reader could find a missing or partial checkpoint",
            "use a directory on a POSIX file system (Lustre, GPFS, NFS, BeeGFS), not an object store behind FUSE",
        )
    stale = [
        f"{reader}: {'stale file handles' if seen.last else 'saw only an old version'}"
        for reader, seen in readers.items()
        if seen.stale or not seen.last
    ]
    if stale:
        return Finding(
            WARN,
            "rename",
            f"some ranks did not reliably see the new file within {PATIENCE:g} s of a rename. {listing(stale, 3)}",
            "hosts cache file metadata, so a run that resumes on another host may miss the latest checkpoint",
            "NFS: mount with a shorter actimeo or lookupcache=none; wait a minute before restarting a job",
        )
    reads = sum(seen.reads for seen in readers.values())
    return Finding(OK, "rename", f"atomic: {VERSIONS} renames, {reads} reads by {listing(readers, 3)}")


REFUSED, GRANTED = "refused", "granted"

LOCK_ADVICE = (
    "Lustre: mount with -o flock (not localflock or noflock); NFS: mount without nolock and local_lock, and use "
    "lockd or NFSv4"
)


def check_locks(job: Job, folder: Path, sees: Sequence[bool], mounts: Mapping[str, Mount]) -> list[Finding]:
    """Test that flock and fcntl locks held by rank 0 in `folder` exclude ranks on its own host and on other hosts.

    Collective over `job.comm`.
    """
    others = readers_of(job, sees)
    with ExitStack() as held:
        taken = job.ask_rank_0("acquire file locks", lambda: {name: _take(folder, name, held) for name in LOCKS})
        tried = job.ask("try the locks that rank 0 holds", lambda: attempts(folder) if job.rank in others else None)
    answers = {f"rank {rank} on {job.host(rank)}": each for rank, each in enumerate(tried) if each}
    return [
        judge_lock(name, taken[name], {reader: got[name] for reader, got in answers.items()}, mounts) for name in LOCKS
    ]


# --- Acquiring locks ---


def _flock(descriptor: int, folder: Path) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


LOCKS = {"flock": _flock, "fcntl locks": fence.acquired}  # `fence.acquired` is the call that checkpoints use


def _take(folder: Path, name: str, held: ExitStack) -> str:
    """Try to lock a file in `folder` with the lock type `name`, and keep the lock until `held` is closed.

    Returns "granted", "refused" or the OS error text.
    """
    descriptor = held.enter_context(opened(folder / name.replace(" ", "-"), os.O_RDWR | os.O_CREAT))
    try:
        return GRANTED if LOCKS[name](descriptor, folder) else REFUSED
    except OSError as error:
        return os.strerror(error.errno or 0)


def attempts(folder: Path) -> dict[str, str]:
    """Try to take and release a flock and an fcntl lock in `folder`.

    Returns "granted", "refused" or the OS error text for each lock type.
    """
    with ExitStack() as held:
        return {name: _take(folder, name, held) for name in LOCKS}


# --- Evaluation ---


def judge_lock(name: str, taken: str, others: Mapping[str, str], mounts: Mapping[str, Mount]) -> Finding:
    """Check that a type of file lock can be acquired in the checkpoint directory and excludes other ranks.

    Args:
        name: "flock" (used by HDF5) or "fcntl locks" (used by hpcdist and MPI-IO).
        taken: Result of rank 0's attempt: "granted", "refused" or an OS error text.
        others: Result of each other rank's attempt while rank 0 held the lock, keyed by a description of the rank.
        mounts: Mount of the directory on each host, used to name the file system.
    """
    kind = listing(dict.fromkeys(map(str, mounts.values())), 3)
    errors = [f"rank 0: {taken}"] if taken != GRANTED else []
    errors += [f"{reader}: {text}" for reader, text in others.items() if text not in (GRANTED, REFUSED)]
    if errors:
        return _finding(
            name, f"cannot be acquired. {listing(errors, 3)}; {kind}", "the file system does not support such locks"
        )
    both = [reader for reader, text in others.items() if text == GRANTED]
    if both:
        found = f"the lock held by rank 0 was also granted to {listing(both)}; {kind}"
        return _finding(name, found, "locks are local to each host")
    if not others:
        return Finding(SKIP, name, "acquired by rank 0; testing exclusion needs a second rank")
    return Finding(OK, name, f"held by rank 0, refused to {listing(others)}")


def _finding(name: str, found: str, why: str) -> Finding:
    if name != "flock":
        return Finding(
            FAIL,
            name,
            found,
            f"{why}. Two runs that share this directory, such as a requeued job and its leftover processes on another "
            "host, can then corrupt each other's checkpoints",
            f"{LOCK_ADVICE}; or give each run its own --checkpoint-dir and make sure that the old job has ended "
            "before the new one starts",
        )
    return Finding(
        WARN,
        name,
        found,
        f"{why}. hpcdist does not need flock, but other programs guard their HDF5 files with it",
        f"nothing on GPFS, where flock is always local. {LOCK_ADVICE}. If HDF5 cannot open files: export "
        "HDF5_USE_FILE_LOCKING=FALSE",
    )
