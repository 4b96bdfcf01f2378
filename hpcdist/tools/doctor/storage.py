"""Checkpoint directory checks: shared by all hosts, writable, enough space, atomic renames and working locks.

All tests run in a temporary subdirectory, which is removed at the end.
"""

from __future__ import annotations

import os
import shutil
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from hpcdist.mpi.collective_errors import format_rank_messages
from hpcdist.tools.doctor import shared_files
from hpcdist.tools.doctor.finding import FAIL, OK, SKIP, WARN, Finding, listing
from hpcdist.tools.doctor.job import Job
from hpcdist.util.atomic_files import fsync
from hpcdist.util.host import interfaces
from hpcdist.util.host.mounts import Mount, mount_of
from hpcdist.util.sizes import format_bytes, plural

PATIENCE = 5.0  # seconds to wait for a file written on one host to become visible on the others
SLOW = 1.0  # visibility delay in seconds above which the check warns
LEAST_FREE = 1 << 30  # bytes
VANISHING = ("tmpfs", "ramfs", "devtmpfs")


def check(directory: Path, job: Job) -> list[Finding]:
    """Check that `directory`, an absolute path, is suitable for checkpoints. Collective over `job.comm`."""
    token = job.ask_rank_0("choose a temporary directory name", lambda: f".hpcdist-doctor-{uuid.uuid4().hex[:8]}")
    problem, made = job.ask_rank_0(f"create {directory / token}", lambda: _make(directory / token))
    if problem:
        return [Finding(FAIL, "directory", f"{directory}: {problem}", "no checkpoint can be written",
                        "create it, or choose another directory with --checkpoint-dir")]  # fmt: skip
    left: list[str] = []
    try:
        found = _inside(job, directory, directory / token)
    finally:  # no collective here, because a rank that raised must not wait for the others
        if job.rank == 0:
            with job.limit.busy(f"remove {directory / token}"):
                left = _remove(directory / token, made)
    return found + _leftovers(job.ask_rank_0("report the cleanup result", lambda: left))


def _make(folder: Path) -> tuple[str | None, list[Path]]:
    """Create the temporary test directory `folder`, its missing parents and a marker file in it.

    Returns an error message or None, and the directories that were created, outermost first.
    """
    missing = [each for each in (folder, *folder.parents) if not each.exists()]
    try:
        folder.mkdir(parents=True)
        (folder / "here").write_text("here")
        fsync(folder / "here")
        fsync(folder)
    except OSError as error:
        _remove(folder, missing[::-1])
        return f"cannot be written by rank 0: {error.strerror or error}", []
    return None, missing[::-1]


def _remove(folder: Path, made: Sequence[Path]) -> list[str]:
    shutil.rmtree(folder, ignore_errors=True)
    for each in reversed(made):
        with suppress(OSError):  # another process may have created a file in it
            each.rmdir()
    return [str(folder)] if folder.exists() else []


def _leftovers(left: Sequence[str]) -> list[Finding]:
    if not left:
        return []
    why = "this host cannot remove files that it wrote, because their directory entries and inodes are inconsistent"
    return [Finding(WARN, "cleaning up", f"{listing(left)} could not be removed", why, f"rm -r {' '.join(left)}")]


def _inside(job: Job, directory: Path, folder: Path) -> list[Finding]:
    """Run the storage checks for the checkpoint `directory`, using its temporary subdirectory `folder`.

    Hosts that cannot see `folder` skip the write, rename and lock tests.
    """
    mounts = job.ask("find the directory's mount", lambda: mount_of(directory))
    delays = job.ask(f"wait for {folder.name} to appear", lambda: delay(folder / "here"))
    sees = [seconds is not None for seconds in delays]
    writes = job.ask("write, sync and remove a file", lambda: _write(folder, job.rank) if sees[job.rank] else None)
    space = job.ask_rank_0("read the free space", lambda: _space(directory))
    return [
        judge_mounts(directory, job.by_host(mounts)),
        *judge_routes(
            job.by_host(job.ask("find the route to the file server", lambda: _routes(job, mounts[job.rank])))
        ),
        judge_shared(job.by_host(delays), job.by_host(mounts)),
        judge_writes(writes),
        judge_space(*space),
        *shared_files.check_renames(job, folder, sees),
        *shared_files.check_locks(job, folder, sees, job.by_host(mounts)),
    ]


def judge_mounts(directory: Path, mounts: Mapping[str, Mount]) -> Finding:
    """Report the checkpoint directory's file system type, and warn if it is memory-backed (tmpfs) on any host."""
    kinds = listing(dict.fromkeys(str(mount) for mount in mounts.values()), 3)
    vanishing = [host for host, mount in mounts.items() if mount.kind in VANISHING]
    if vanishing:
        return Finding(
            WARN,
            "directory",
            f"{directory} is {kinds}: in memory on {listing(vanishing)}",
            "checkpoints stored there are lost if the host fails, and use memory that the ranks need",
            "set --checkpoint-dir to a directory on disk storage that all hosts share",
        )
    return Finding(OK, "directory", f"{directory}: {kinds}")


# --- Route to the file server ---


def _routes(job: Job, mount: Mount) -> tuple[str, str, str]:
    """Return the file server of `mount`, the network interface that reaches it, and the one that reaches other hosts.

    Each is "" if unknown.
    """
    others = [name for name in job.names if name != job.names[job.node[job.rank]]]
    between = interfaces.interface_for_host(others[0]) if others else ""
    return mount.server, interfaces.interface_for_host(mount.server) if mount.server else "", between


def judge_routes(routes: Mapping[str, tuple[str, str, str]]) -> Iterator[Finding]:
    """Report the interfaces used for file server and inter-host traffic, and note if they are the same.

    `routes` maps each host to (file server, interface to the server, interface to another host). Yields nothing if no
    host has a route to a file server.
    """
    known = {host: route for host, route in routes.items() if route[1]}
    if not known:
        return
    server, by, between = next(iter(known.values()))
    shared = [host for host, (_, one, other) in known.items() if one == other]
    text = f"file server {server} via {by}" + (f", other ranks via {between}" if between else "")
    if shared:
        text += "; both share this interface: use --checkpoint-rate to leave bandwidth for MPI"
    yield Finding(OK, "way to it", text)


# --- Visibility on all hosts ---


def delay(path: Path, patience: float = PATIENCE) -> float | None:
    """Return the seconds until `path` becomes visible on this host, or None if it takes more than `patience`."""
    start = time.monotonic()
    while not path.exists():
        if time.monotonic() - start > patience:
            return None
        time.sleep(0.02)
    return time.monotonic() - start


def judge_shared(delays: Mapping[str, float | None], mounts: Mapping[str, Mount]) -> Finding:
    """Check that the checkpoint directory is shared: a file written by rank 0 must soon appear on every host.

    `delays` gives each host's seconds until the file appeared, or None if it never did.
    """
    blind = [host for host, seconds in delays.items() if seconds is None]
    first = next(iter(delays))
    if blind:
        return Finding(
            FAIL,
            "shared",
            f"{listing(blind)} did not see the file written by rank 0 on {first} within {PATIENCE:g} s; the directory "
            f"is {mounts[first]} on {first} and {listing(mounts[host] for host in blind)} on those hosts",
            "this path is local to each host, so checkpoints would be scattered across hosts, and a run that "
            "resumes on other hosts would start from scratch",
            "set --checkpoint-dir to a directory on a file system that all hosts mount (scratch, project, home)",
        )
    if len(delays) == 1:
        return Finding(SKIP, "shared", "one host only")
    slowest, seconds = max(delays.items(), key=lambda item: item[1] or 0.0)
    text = f"the same on all {len(delays)} hosts, visible within {seconds or 0.0:.2f} s (slowest: {slowest})"
    if (seconds or 0.0) > SLOW:
        why = "hosts cache directory contents, so a resumed run may miss the latest checkpoint"
        return Finding(WARN, "shared", text, why, "NFS: mount with a shorter actimeo, or lookupcache=positive")
    return Finding(OK, "shared", text)


# --- Write access and free space ---


def _write(folder: Path, rank: int) -> str:
    """Write, fsync and remove a test file. Return the error text, or "" on success."""
    path = folder / f"rank-{rank}"
    try:
        path.write_bytes(os.urandom(4096))
        fsync(path)
        fsync(folder)
        path.unlink()
    except OSError as error:
        return f"{error.strerror or error}"
    return ""


def judge_writes(answers: Sequence[str | None]) -> Finding:
    """Check that every rank that can see the checkpoint directory can also write to it.

    `answers` has one entry per rank: "" for success, an error text, or None if the rank cannot see the directory.
    """
    if any(answers):
        return Finding(
            FAIL,
            "writable",
            format_rank_messages([text or None for text in answers]),
            "every rank must be able to write files and to make them durable (fsync of the file and its directory)",
            "check permissions, quotas and read-only mounts on those hosts",
        )
    able = [rank for rank, text in enumerate(answers) if text is not None]
    return Finding(OK, "writable", f"{plural(len(able), 'rank')} wrote, synced and removed a file")


def _space(directory: Path) -> tuple[int, int, int]:
    """Return (free bytes, total bytes, free inodes). The inode count is -1 if the file system has no limit."""
    stat = os.statvfs(directory)
    return stat.f_bavail * stat.f_frsize, stat.f_blocks * stat.f_frsize, stat.f_favail if stat.f_files else -1


def judge_space(free: int, total: int, files: int) -> Finding:
    """Warn if less than 1 GiB or fewer than 1000 inodes are free. Quotas are not taken into account."""
    text = f"{format_bytes(free)} of {format_bytes(total)} free" + (f", {files} inodes free" if files >= 0 else "")
    if free < LEAST_FREE or 0 <= files < 1000:
        why = "saving fails if the disk fills up, and old checkpoints take up space until the new one is complete"
        return Finding(
            WARN, "space", text, why, "remove old runs, or use another directory; a quota may allow even less"
        )
    return Finding(OK, "space", f"{text}; quotas are not checked")
