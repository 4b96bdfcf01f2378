"""CPU and memory available to this process, taking Linux cgroup limits (v1 and v2) into account.

Batch systems limit a job through cgroups. Host-wide figures ignore these limits, and a process that exceeds the memory
limit of its cgroup is killed without an error message.
"""

from __future__ import annotations

import resource
from collections.abc import Iterator
from pathlib import Path

from hpcdist.util.sizes import format_bytes

CONTROL_GROUPS = Path("/sys/fs/cgroup")
MEMINFO = Path("/proc/meminfo")
UNLIMITED = 1 << 62  # bytes; cgroup v1 reports "no limit" as a number near 2^63


def quota(root: Path = CONTROL_GROUPS, groups: str | None = None) -> float | None:
    """Return the cgroup CPU quota of this process in CPU seconds per second, or None if there is no limit.

    Args:
        root: Mount point of the cgroup file system.
        groups: Contents of /proc/self/cgroup. Read from that file if None.
    """
    return min((limit for folder in _folders("cpu", root, groups) for limit in _quota(folder)), default=None)


def available_memory(root: Path = CONTROL_GROUPS, groups: str | None = None) -> int:
    """Return the bytes this process can still allocate, within the host's free memory and its cgroup limits.

    The page cache counts as free because the kernel can reclaim it. The arguments are the same as for `quota`.
    """
    left = [free for folder in _folders("memory", root, groups) for free in _free_memory(folder)]
    return max(0, min([_available_on_host(), *left]))


def _available_on_host() -> int:
    """Return the host's available memory in bytes. Every rank asks at start-up, so psutil is only the fallback."""
    kib = {fields[0]: int(fields[1]) for fields in map(str.split, MEMINFO.read_text(encoding="utf-8").splitlines())}
    if 0 < kib.get("MemAvailable:", 0) <= kib["MemTotal:"]:
        return kib["MemAvailable:"] << 10
    import psutil  # it estimates the value where an old kernel or a container reports none, or a wrong one

    return psutil.virtual_memory().available


def allocatable_memory() -> int:
    """Return the bytes that this process can still allocate, within free memory, cgroup limits and `ulimit -v`."""
    limit = resource.getrlimit(resource.RLIMIT_AS)[0]
    if limit == resource.RLIM_INFINITY:
        return available_memory()
    import psutil

    return max(0, min(available_memory(), limit - psutil.Process().memory_info().vms))


def require_memory(nbytes: float, what: str, advice: str) -> None:
    """Raise `ValueError` if this process cannot allocate `nbytes` bytes.

    The message names the consumer of the memory, `what`, and ends with the remedy `advice`.
    """
    if nbytes > (free := allocatable_memory()):
        raise ValueError(
            f"{what} needs about {format_bytes(nbytes)} of memory, but only {format_bytes(free)} is available; {advice}"
        )


def _folders(controller: str, root: Path, groups: str | None) -> Iterator[Path]:
    """Yield the directories of this process's cgroups and their ancestors, for the "cpu" or "memory" `controller`."""
    text = Path("/proc/self/cgroup").read_text(encoding="utf-8") if groups is None else groups
    for line in text.splitlines():
        number, controllers, path = line.split(":", 2)
        if number == "0" or controller in controllers.split(","):
            top = root if number == "0" else root / controllers
            folder = top / path.strip("/")
            yield from [folder, *folder.parents[: len(folder.parts) - len(top.parts)]]


def _quota(folder: Path) -> Iterator[float]:
    """Yield the CPU quota of one cgroup, if it has one: `cpu.max` in v2, `cpu.cfs_quota_us` in v1."""
    if (folder / "cpu.max").exists():
        time, period = (folder / "cpu.max").read_text().split()
    elif (folder / "cpu.cfs_quota_us").exists():
        time, period = ((folder / f"cpu.cfs_{name}_us").read_text().strip() for name in ("quota", "period"))
    else:
        return
    if time not in ("max", "-1"):
        yield int(time) / int(period)


def _free_memory(folder: Path) -> Iterator[int]:
    """Yield the bytes left under one cgroup's limit, if any: `memory.max` in v2, `memory.limit_in_bytes` in v1."""
    for limit, used, prefix in (
        ("memory.max", "memory.current", ""),
        ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
    ):
        if (folder / limit).exists():
            most = (folder / limit).read_text().strip()
            if most != "max" and int(most) < UNLIMITED:
                counts = dict(line.split() for line in (folder / "memory.stat").read_text().splitlines())
                files = sum(int(counts.get(f"{prefix}{kind}_file", 0)) for kind in ("active", "inactive"))
                yield int(most) - int((folder / used).read_text()) + files
