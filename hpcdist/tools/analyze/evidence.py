"""Draw conclusions from what a log itself reports about the job's NICs and transports."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from hpcdist.simulate.nccl import NVLINK_RATE
from hpcdist.tools.analyze.causes import FEWER_NICS, NO_GPU_DIRECT, SLOWER_NICS, SOCKETS, Fault
from hpcdist.tools.analyze.logs.curve import Curve
from hpcdist.tools.analyze.logs.nccl_debug import HostReport
from hpcdist.tools.analyze.machine import GBIT, Machine

MOST_NAMES = 4
_WITHIN_HOSTS = {"NCCL_P2P_DISABLE": ("1",), "NCCL_P2P_LEVEL": ("0", "LOC")}
_BETWEEN_HOSTS = {"NCCL_IB_DISABLE": ("1",), "NCCL_NET_GDR_LEVEL": ("0", "LOC"), "NCCL_NET": ("SOCKET",)}


def logged_causes(curve: Curve, machine: Machine | None) -> list[str]:
    """Return what the log itself shows that slows a job down."""
    causes = [f"the log says that {curve.settings['cores']}"] if "cores" in curve.settings else []
    uses_network = machine.uses_network if machine else curve.hosts != 1
    if uses_network:
        causes += _transports(curve)
    if machine and uses_network:
        causes += _nics(curve, machine)
    has_nvlink = machine and machine.topology.inside >= NVLINK_RATE
    if has_nvlink and (hosts := _hosts(curve, lambda host: host.shared_memory)):
        causes.append(
            f"GPUs of {_names(hosts)} communicate through host memory; check NCCL_P2P_DISABLE, and that the ranks can "
            f"see each other's GPUs; {_first(hosts).shared_memory}"
        )
    for variable, values in (_WITHIN_HOSTS | (_BETWEEN_HOSTS if uses_network else {})).items():
        if (value := curve.settings.get(variable, "")).upper() in values:
            causes.append(f"the log says that {variable} is set to {value}")
    return causes


def _transports(curve: Curve) -> Iterator[str]:
    if hosts := _hosts(curve, lambda host: host.sockets):
        yield f"the log says that NCCL uses TCP sockets instead of RDMA on {_names(hosts)}, {_first(hosts).sockets}"
    check = "check the nvidia-peermem module or DMA-BUF, and PCIe ACS"
    if hosts := _hosts(curve, lambda host: (host.used or host.no_gpu_direct) and not (host.direct or host.sockets)):
        others = _hosts(curve, lambda host: host.direct)
        unlike = f", unlike {_names(others)}" * bool(others)
        yield f"the log shows no GPUDirect RDMA on {_names(hosts)}{unlike}; {check}"
    if hosts := _hosts(curve, lambda host: host.direct and host.used - host.direct):
        yield f"the log shows GPUDirect RDMA for only some NICs of {_names(hosts)}; check `nvidia-smi topo -m`"


def _nics(curve: Curve, machine: Machine) -> Iterator[str]:
    wanted = _separate_nics(machine)
    if hosts := _hosts(curve, lambda host: not host.sockets and 0 < host.nics < wanted):
        yield (
            f"the log shows only {max(host.nics for host in hosts.values())} of {wanted} NICs on {_names(hosts)}; "
            "check NCCL_IB_HCA, and with `ibstat` that every port is active and visible in the container"
        )
    gbit = machine.host_nic / GBIT
    if hosts := _hosts(curve, lambda host: 0 < host.slowest_gbit < 0.9 * gbit):
        slowest = min(host.slowest_gbit for host in hosts.values())
        yield f"the log shows a port at {slowest:g} instead of {gbit:.3g} Gbit/s on {_names(hosts)}; check `ibstat`"


def difference(curve: Curve) -> str:
    """Return how the hosts of a run differ in their transport, which is a fault at any rate; "" if they do not."""
    rdma = _hosts(curve, lambda host: (host.used or host.network) and not host.sockets)
    if rdma and (hosts := _hosts(curve, lambda host: host.sockets)):
        return f"only some hosts use RDMA: not {_names(hosts)}"
    staged = _hosts(curve, lambda host: host.used and not host.direct)
    if staged and _hosts(curve, lambda host: host.direct):
        return f"only some hosts use GPUDirect RDMA: not {_names(staged)}"
    return ""


def rules_out(curve: Curve, fault: Fault) -> bool:
    """Return whether NCCL's messages from all hosts contradict a fault."""
    if not (hosts := _all_hosts(curve)):
        return False
    contradictions: dict[str, Callable[[HostReport], object]] = {
        FEWER_NICS: lambda host: len(host.used) > fault.topology.nics,
        SOCKETS: lambda host: (host.used or host.network == "IB") and not host.sockets,
        NO_GPU_DIRECT: lambda host: host.used and host.used == host.direct,
        SLOWER_NICS: lambda host: host.sockets,  # a port's logged rate says nothing about the width of its PCIe link
    }
    return fault.kind in contradictions and all(map(contradictions[fault.kind], hosts))


def on_infiniband(curve: Curve) -> bool:
    """Return whether the log shows that the network is InfiniBand, and not RoCE, EFA or another."""
    return {host.provider for host in curve.debug.hosts.values()} - {""} == {"ib"}


def _separate_nics(machine: Machine) -> int:
    """Return the number of devices that NCCL should show. It may merge the NICs of one GPU into one device."""
    return min(machine.topology.nics, machine.topology.ranks)


def _all_hosts(curve: Curve) -> list[HostReport]:
    """Return the report of each host, or nothing if a host is missing from the log."""
    hosts = list(curve.debug.hosts.values())
    return hosts if len(hosts) >= max(curve.hosts, len(curve.host_names), 2) else []


def _hosts(curve: Curve, test: Callable[[HostReport], object]) -> dict[str, HostReport]:
    return {name: host for name, host in sorted(curve.debug.hosts.items()) if test(host)}


def _first(hosts: dict[str, HostReport]) -> HostReport:
    return next(iter(hosts.values()))


def _names(hosts: dict[str, HostReport]) -> str:
    more = len(hosts) - MOST_NAMES
    return ", ".join(list(hosts)[:MOST_NAMES]) + f" and {more} more" * (more > 0)
