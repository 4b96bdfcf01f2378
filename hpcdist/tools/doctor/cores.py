"""CPU checks: oversubscription, core binding, BLAS and OpenMP thread counts, and cgroup CPU quotas."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from mpi4py import MPI
from threadpoolctl import threadpool_info

from hpcdist.launch import launcher as launchers
from hpcdist.mpi.collective_errors import format_ranks
from hpcdist.mpi.quirks import yields_when_idle
from hpcdist.tools.doctor.finding import FAIL, OK, WARN, Finding, listing
from hpcdist.tools.doctor.job import Job
from hpcdist.util.host.cgroups import quota
from hpcdist.util.host.placement import physical_cores
from hpcdist.util.sizes import plural


@dataclass(frozen=True)
class RankCpuInfo:
    """The CPU resources and threading settings of one rank.

    Attributes:
        cores: IDs of the CPUs (hardware threads) in the rank's affinity mask.
        threads: Number of threads that BLAS or OpenMP will start.
        yields: Whether MPI yields the CPU while waiting, instead of busy-polling.
        quota: CPU quota of the rank's cgroup in CPU-seconds per second, or None if unlimited.
        installed: Total number of CPUs on the host.
        physical: The physical cores of those in its mask. Default: one for each.
    """

    cores: frozenset[int]
    threads: int = 1
    yields: bool = False
    quota: float | None = None
    installed: int = 0
    physical: frozenset[int] = frozenset()


def check(job: Job) -> list[Finding]:
    """Gather every rank's CPU resources and evaluate them per host. Collective over `job.comm`."""
    shares = job.ask("read the CPU affinity and thread counts", _local_share)
    hosts = {name: {rank: shares[rank] for rank in ranks} for name, ranks in zip(job.names, job.nodes, strict=True)}
    return judge(hosts)


def _local_share() -> RankCpuInfo:
    threads = max((pool["num_threads"] for pool in threadpool_info()), default=1)
    asked = os.environ.get("OMP_NUM_THREADS", "").split(",")[0]  # a list has one number per level of nesting
    if asked.isdigit():
        threads = max(threads, int(asked))
    cpus = frozenset(os.sched_getaffinity(0))
    return RankCpuInfo(cpus, threads, yields_when_idle(), quota(), os.cpu_count() or 0, physical_cores(cpus))


def judge(hosts: dict[str, dict[int, RankCpuInfo]]) -> list[Finding]:
    """Return findings for oversubscription, shared cores, excess threads and low CPU quotas, or one OK finding.

    `hosts` maps each host name to the resources of its ranks, keyed by rank.
    """
    oversubscribed = [(name, ranks) for name, ranks in hosts.items() if len(ranks) > len(_usable(ranks))]
    shared = [
        text for name, ranks in hosts.items() if len(ranks) <= len(_usable(ranks)) for text in _shared(name, ranks)
    ]
    found = [_oversubscribed(oversubscribed)] if oversubscribed else []
    found += [_pinned(shared)] if shared else []
    return [*found, *_hardware_threads(hosts), *_threads(hosts), *_quotas(hosts)] or [_ok_finding(hosts)]


def _usable(ranks: dict[int, RankCpuInfo]) -> frozenset[int]:
    """Return the union of the affinity masks of a host's ranks."""
    return frozenset().union(*(share.cores for share in ranks.values()))


def _count_cores(ranks: dict[int, RankCpuInfo]) -> int:
    """Return the number of physical cores that a host's ranks may use."""
    return len(frozenset().union(*(share.physical or share.cores for share in ranks.values())))


def _ok_finding(hosts: dict[str, dict[int, RankCpuInfo]]) -> Finding:
    per_rank = sorted({len(share.physical or share.cores) for ranks in hosts.values() for share in ranks.values()})
    cores = sorted({_count_cores(ranks) for ranks in hosts.values()})
    return Finding(OK, "cores", f"{_range(cores)} per host, each rank may use {_range(per_rank)}")


def _range(numbers: Sequence[int]) -> str:
    return str(numbers[0]) if len(numbers) == 1 else f"{numbers[0]} to {numbers[-1]}"


def _oversubscribed(hosts: Sequence[tuple[str, dict[int, RankCpuInfo]]]) -> Finding:
    """Report oversubscribed hosts: a warning if ranks yield while waiting, and a failure if they busy-poll."""
    texts = listing(_describe_host(name, ranks) for name, ranks in hosts)
    fewer = "start at most one rank per core (--ntasks-per-node, --cpus-per-task)"
    if all(share.yields for _, ranks in hosts for share in ranks.values()):
        why = "waiting ranks yield the CPU, so the job makes progress, but OS scheduling dominates its timings"
        return Finding(WARN, "cores", f"oversubscribed. {texts}", why, f"{fewer}; do not benchmark with this job")
    maker = launchers.maker(MPI.Get_library_version()) or ""
    advice = {
        "Open MPI": "mpirun --mca mpi_yield_when_idle 1",
        "MPICH": "export MPIR_CVAR_POLLS_BEFORE_YIELD=1",
        "Intel MPI": "export I_MPI_WAIT_MODE=1",
    }.get(maker, "your MPI's yield-when-idle option")
    why = "waiting ranks busy-poll and starve their peers, so each message can take a whole scheduler time slice"
    todo = f"{fewer}, or let ranks yield: {advice}, or use hpcdist run"
    if maker == "MPICH" and "ch4" in MPI.Get_library_version():
        todo = f"{fewer}; {advice} makes hpcdist's own waits yield, but MPICH's ch4 device ignores it"
    return Finding(FAIL, "cores", f"oversubscribed. {texts}", why, todo)


def _describe_host(name: str, ranks: dict[int, RankCpuInfo]) -> str:
    cores, installed = len(_usable(ranks)), max(share.installed for share in ranks.values())
    of_how_many = f" (of its {installed})" if installed > cores else ""
    unit = "core" if cores == _count_cores(ranks) else "hardware thread"
    return f"{name}: {plural(len(ranks), 'rank')} on {plural(cores, unit)}{of_how_many}"


def _shared(name: str, ranks: dict[int, RankCpuInfo]) -> Iterator[str]:
    """Yield a message for each group of ranks on host `name` that is bound to fewer cores than it has ranks."""
    for cores in dict.fromkeys(share.cores for share in ranks.values()):
        bound = [rank for rank, share in ranks.items() if share.cores == cores]
        if len(bound) > len(cores):
            yield f"{name}: {format_ranks(bound)} may use only {plural(len(cores), 'core')} ({listing(sorted(cores))})"


def _pinned(texts: Sequence[str]) -> Finding:
    return Finding(
        FAIL,
        "binding",
        listing(texts, 3),
        "ranks share a core while other cores are idle, so the job runs at half speed or less",
        "bind each rank to its own cores (srun --cpu-bind=cores --cpus-per-task=N, mpirun --bind-to core) or disable "
        "binding (--cpu-bind=none, --bind-to none); concurrent jobs on a host often both bind starting at core 0",
    )


def _hardware_threads(hosts: dict[str, dict[int, RankCpuInfo]]) -> Iterator[Finding]:
    """Yield a warning if any host has a hardware thread for each rank, but not a core."""
    texts = [
        f"{name}: {plural(len(ranks), 'rank')} on {plural(_count_cores(ranks), 'core')}"
        for name, ranks in hosts.items()
        if _count_cores(ranks) < len(ranks) <= len(_usable(ranks))
    ]
    if texts:
        yield Finding(
            WARN,
            "cores",
            f"ranks run on hardware threads of the same core. {listing(texts, 3)}",
            "such ranks share the core's arithmetic units, so a polling rank slows down a computing one",
            "start at most one rank per core (srun --hint=nomultithread, mpirun --bind-to core)",
        )


def _threads(hosts: dict[str, dict[int, RankCpuInfo]]) -> Iterator[Finding]:
    """Yield a warning if the ranks on any host start more compute threads than they have cores."""
    many = {name: sum(share.threads for share in ranks.values()) for name, ranks in hosts.items()}
    texts = [
        f"{name}: {many[name]} threads from {plural(len(ranks), 'rank')} on {plural(_count_cores(ranks), 'core')}"
        for name, ranks in hosts.items()
        if many[name] > max(len(ranks), _count_cores(ranks))
    ]
    if texts:
        yield Finding(
            WARN,
            "compute threads",
            listing(texts, 3),
            "BLAS starts one thread per available core in every rank, so the threads compete for cores; "
            "`hpcdist train` limits its thread count automatically, but your own programs must do so themselves",
            "export OMP_NUM_THREADS=1, or set it to the number of cores per rank ($SLURM_CPUS_PER_TASK)",
        )


def _quotas(hosts: dict[str, dict[int, RankCpuInfo]]) -> Iterator[Finding]:
    """Yield a warning if the smallest cgroup CPU quota on any host is less than one core per rank."""
    texts = []
    for name, ranks in hosts.items():
        least = min((share.quota for share in ranks.values() if share.quota is not None), default=None)
        if least is not None and least < len(ranks):
            texts.append(f"{name}: CPU quota of {least:g} cores for {plural(len(ranks), 'rank')}")
    if texts:
        yield Finding(
            WARN,
            "core quota",
            listing(texts, 3),
            "the kernel throttles the whole cgroup once its quota is used up, so ranks stall for milliseconds",
            "request more cores (--cpus-per-task, or the container's CPU limit), or start fewer ranks",
        )
