"""Memory checks: available RAM, /dev/shm space and stale files, and the locked-memory limit for InfiniBand."""

from __future__ import annotations

import os
import resource
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from hpcdist.launch import shm_cleanup
from hpcdist.tools.doctor.finding import FAIL, OK, SKIP, WARN, Finding, listing
from hpcdist.tools.doctor.job import Job
from hpcdist.util.host.cgroups import available_memory
from hpcdist.util.host.interfaces import active_ports
from hpcdist.util.sizes import format_bytes, plural

SHM = Path("/dev/shm")
PER_RANK = 16 << 20  # approximate bytes of shared memory that an MPI library uses per rank
MAX_STALE_FILES = 20  # stale files tolerated; this many collide with about one job in 3000


@dataclass(frozen=True)
class HostMemory:
    """The memory resources of one host.

    Attributes:
        shm: Free bytes in /dev/shm, or None if it is missing or not writable.
        available: Bytes of memory available to the job.
        devices: Names of InfiniBand and other RDMA devices that have an active port.
        lockable: Locked-memory limit (RLIMIT_MEMLOCK) in bytes, or None if unlimited.
        leftovers: Number of shared-memory files left behind by killed Open MPI ranks.
    """

    shm: int | None
    available: int
    devices: tuple[str, ...] = ()
    lockable: int | None = None
    leftovers: int = 0


def check(job: Job) -> list[Finding]:
    """Check the memory of each host, as seen by its lowest rank. Collective over `job.comm`."""
    answers = job.ask("read /dev/shm usage and memory limits", lambda: local_memory() if job.is_head else None)
    hosts = {name: memory for name, memory in job.by_host(answers).items() if memory}
    ranks = {name: len(ranks) for name, ranks in zip(job.names, job.nodes, strict=True)}
    return [judge_memory(hosts), judge_shm(hosts, ranks), judge_leftovers(hosts), judge_locked(hosts)]


def local_memory() -> HostMemory:
    """Return the memory resources of this host."""
    shm = None
    if os.access(SHM, os.W_OK):
        stat = os.statvfs(SHM)
        shm = stat.f_bavail * stat.f_frsize
    devices = tuple(sorted({port.device for port in active_ports()}))
    soft, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    lockable = None if soft == resource.RLIM_INFINITY else soft
    return HostMemory(shm, available_memory(), devices, lockable, shm_cleanup.killed())


def judge_memory(hosts: Mapping[str, HostMemory]) -> Finding:
    """Report the available memory of the host that has the least."""
    name, least = min(hosts.items(), key=lambda item: item[1].available)
    where = f" on {name} (the minimum)" if len(hosts) > 1 else ""
    return Finding(OK, "memory", f"{format_bytes(least.available)} available{where}")


def judge_shm(hosts: Mapping[str, HostMemory], ranks: Mapping[str, int]) -> Finding:
    """Check that each host has enough space in /dev/shm for its ranks, which otherwise crash with SIGBUS."""
    needed = {name: PER_RANK * ranks[name] for name in hosts}
    closed = [name for name, memory in hosts.items() if memory.shm is None]
    small = [f"{name}: {format_bytes(memory.shm)} for {plural(ranks[name], 'rank')}"
             for name, memory in hosts.items() if memory.shm is not None and memory.shm < needed[name]]  # fmt: skip
    if closed or small:
        closed_text = f"not writable on {listing(closed)}" if closed else ""
        return Finding(
            FAIL if closed else WARN,
            "/dev/shm",
            "; ".join(text for text in (closed_text, listing(small)) if text),
            "ranks on a host communicate through /dev/shm; they crash with SIGBUS if it is full, and use a slower "
            f"transport if it is missing. MPI needs about {format_bytes(PER_RANK)} per rank",
            "remove files left by dead jobs, or enlarge /dev/shm: mount -o remount,size=50% /dev/shm; "
            "in a container: docker run --shm-size=8g, or --ipc=host",
        )
    name, least = min(hosts.items(), key=lambda item: item[1].shm or 0)
    return Finding(
        OK, "/dev/shm", f"{format_bytes(least.shm or 0)} free" + (f" on {name} (the minimum)" if len(hosts) > 1 else "")
    )


def judge_leftovers(hosts: Mapping[str, HostMemory]) -> Finding:
    """Warn if killed Open MPI jobs have left many files in /dev/shm, which a new job can collide with."""
    found = [f"{name}: {memory.leftovers}" for name, memory in hosts.items() if memory.leftovers > MAX_STALE_FILES]
    if not found:
        count = sum(memory.leftovers for memory in hosts.values())
        return Finding(OK, "killed jobs", f"stale Open MPI files in {SHM}: {count or 'none'}")
    return Finding(
        WARN,
        "killed jobs",
        f"stale Open MPI files in {SHM}, by host: {listing(found)}",
        "Open MPI names these files by a 16-bit job ID; a new job with the same ID crashes with SIGSEGV in MPI_Init",
        "use `hpcdist run`, which removes unmapped files, or run rm /dev/shm/sm_segment.* while no job is running",
    )


def judge_locked(hosts: Mapping[str, HostMemory]) -> Finding:
    """Warn if a host with InfiniBand limits locked memory to less than half of its available memory."""
    fast = {name: memory for name, memory in hosts.items() if memory.devices}
    if not fast:
        return Finding(SKIP, "locked memory", "no active InfiniBand or other RDMA port")
    limits = {name: memory.lockable for name, memory in fast.items() if memory.lockable is not None}
    small = [f"{name}: {format_bytes(limit)}" for name, limit in limits.items() if limit < fast[name].available // 2]
    if small:
        return Finding(
            WARN,
            "locked memory",
            f"low memlock limit on {listing(small)}",
            "RDMA needs locked (pinned) pages; a job that reaches the limit can hang, or MPI may not start with RDMA",
            "set ulimit -l unlimited on the hosts: LimitMEMLOCK=infinity for slurmd, and "
            "PropagateResourceLimitsExcept=MEMLOCK in slurm.conf, so that the login node's limit is not inherited",
        )
    devices = listing(sorted({device for memory in fast.values() for device in memory.devices}))
    return Finding(OK, "locked memory", f"sufficient on {plural(len(fast), 'host')} with {devices}")
