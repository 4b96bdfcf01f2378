"""Observe the network that MPI uses between nodes: its transport, ports, rate and counters.

Ranks on neighboring nodes exchange one message, the probe. If it arrives through TCP connections between the two
processes, the transport is TCP. The kernel counts that for each connection, so the answer does not depend on the MPI
library, its settings, IPoIB or other traffic. Otherwise, the RDMA ports whose counters moved have carried the probe.
Other jobs' traffic can thus add a port to the report, but cannot hide a fallback to TCP.
"""

from __future__ import annotations

import os
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from mpi4py import MPI

from hpcdist.mpi.collective_errors import waiting_for_all
from hpcdist.mpi.cvars import text_of
from hpcdist.mpi.failures import revoke_with_parent, survives
from hpcdist.mpi.world import topology_of
from hpcdist.util.host import interfaces
from hpcdist.util.host.interfaces import Port, Readings, Traffic
from hpcdist.util.host.placement import read_attribute
from hpcdist.util.sizes import abridged

TCP = "TCP"
ONE_NODE = "none"
MIXED = "mixed"
UNKNOWN = "unknown"

PROBE_NBYTES = 1 << 18  # above the usual eager limits, so that libraries stripe it as they do large messages
LEAST_NBYTES = PROBE_NBYTES // 16  # a port that receives less has not carried a part of the probe
LARGEST_PACKET = 4096  # bytes
COUNTER_LIFESPAN = 0.02  # seconds; the kernel caches `hw_counters` for about half of that
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")

# Open MPI parameters and environment variables that select the transport.
OPEN_MPI = ("pml", "btl", "mtl")
VARIABLES = ("FI_PROVIDER", "UCX_TLS", "UCX_NET_DEVICES", "I_MPI_FABRICS", "MPICH_CH4_NETMOD", "MPIR_CVAR_CH4_NETMOD")

_WITH_UCX = "an MPI built with UCX (Open MPI: --mca pml ucx), and check that `ucx_info -d` lists the port"
REMEDIES = {
    interfaces.EFA: "an MPI built with libfabric, set FI_PROVIDER=efa, and check `fi_info -p efa`",
    interfaces.SLINGSHOT: "an MPI built with the system's libfabric, set FI_PROVIDER=cxi, and check `fi_info -p cxi`",
    interfaces.OMNI_PATH: "an MPI built with libfabric, set FI_PROVIDER=opx or psm2, and check `fi_info -l`",
    interfaces.SOFT_ROCE: "UCX (mpirun --mca pml ucx --mca opal_common_ucx_tls any --mca opal_common_ucx_devices any)",
}


@dataclass(frozen=True)
class Network:
    """The network that MPI uses between the nodes of a communicator.

    Attributes:
        transport: `TCP`, an RDMA fabric such as "InfiniBand", `MIXED` if nodes differ, `UNKNOWN` or `ONE_NODE`.
        ports: The interfaces or RDMA ports that carry the messages on any node.
        rate: The sum of their rates on the slowest node, in bytes/s per direction, or None if that is unknown.
        virtual: Whether several nodes run on one kernel, as those of `hpcdist cluster` do.
        idle_ports: The fabric of each active RDMA port of the nodes that use TCP.
        hosts_without_rdma: With idle ports, the hosts that have no active one.
        fault_tolerant: Whether the job tolerates failures, which restricts Open MPI's transports.
        settings: Rank 0's settings that select a transport.
        counters: The traffic of each interface and port, summed over the nodes. It includes that of other processes.
    """

    transport: str
    ports: list[str] = field(default_factory=list)
    rate: float | None = None
    virtual: bool = False
    idle_ports: dict[str, str] = field(default_factory=dict)
    hosts_without_rdma: list[str] = field(default_factory=list)
    fault_tolerant: bool = False
    settings: dict[str, str] = field(default_factory=dict)
    counters: Traffic = field(default_factory=dict)

    def to_json(self) -> dict[str, Any]:
        """Return the attributes, from which `Network(**attributes)` restores the description."""
        return asdict(self)

    def __str__(self) -> str:
        if self.transport == ONE_NODE:
            return "none (one node)"
        if self.transport == UNKNOWN:
            return "unknown: no TCP connection and no RDMA port's counter shows MPI's messages"
        transport = "different transports" if self.transport == MIXED else self.transport
        ports = f" over {', '.join(self.ports)}" if self.ports else ""
        rate = f"{self.rate * 8 / 1e9:g} Gbit/s per node" if self.rate else "rate unknown"
        return f"{transport}{ports}, {rate}{' (virtual hosts)' if self.virtual else ''}"

    @property
    def problem(self) -> str:
        """The statement that RDMA ports are idle, or "" if none is."""
        if not self.idle_ports:
            return ""
        ports = ", ".join(f"{name} ({fabric})" for name, fabric in self.idle_ports.items())
        nodes = "some nodes" if self.transport == MIXED else "nodes"
        return f"MPI sends over TCP between {nodes}, and does not use RDMA on {ports}"

    @property
    def remedy(self) -> str:
        """The advice for idle ports."""
        from hpcdist.launch import ucx  # it loads click

        if hosts := self.hosts_without_rdma:
            return f"no RDMA port is active on {abridged(hosts, 4)}: check `rdma link` there, or use --exclude"
        if self.fault_tolerant:
            return "Open MPI's fault tolerance excludes UCX: for RDMA, launch without --survive and use checkpoints"
        if ucx.is_selected(os.environ):
            return "the UCX wheel of --cuda-aware has only TCP: for RDMA, use the site's MPI or conda-forge's Open MPI"
        libraries = dict.fromkeys(REMEDIES.get(fabric, _WITH_UCX) for fabric in self.idle_ports.values())
        remedy = f"use {'; or '.join(libraries)}"
        if settings := " ".join(f"{name}={value}" for name, value in self.settings.items()):
            return f"remove any setting that excludes RDMA ({settings}); {remedy}"
        return remedy

    @property
    def warning(self) -> str:
        """The problem and its remedy, or "" if no RDMA port is idle."""
        return f"{self.problem}; {self.remedy}" if self.idle_ports else ""


class Observation:
    """Probes the network of `comm`, and counts its traffic from then on. The constructor is collective.

    Attributes:
        network: The description without counters. It is the same on all ranks.
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm = comm = getattr(comm, "unwrapped", comm)
        with waiting_for_all(comm, "probe the network"):
            nodes = topology_of(comm)
            self.network = _observe(comm, nodes) if max(nodes) else Network(ONE_NODE)
        self._is_leader = nodes.index(nodes[comm.rank]) == comm.rank
        self._before = interfaces.traffic() if self._is_leader else {}

    def node_traffic(self) -> Traffic:
        """Return the node's traffic since the probe on its first rank, and nothing on the others. Not collective."""
        return interfaces.since(self._before) if self._is_leader else {}

    def describe(self) -> Network:
        """Return the description with the traffic since the probe. Collective."""
        totals: dict[str, Counter[str]] = defaultdict(Counter)
        with waiting_for_all(self._comm, "read the network's counters"):
            for traffic in self._comm.gather(self.node_traffic()) or ():
                for name, counts in traffic.items():
                    totals[name].update(counts)
            counters = self._comm.bcast({name: dict(counts) for name, counts in totals.items()})
        return replace(self.network, counters=counters)


def transport_settings() -> dict[str, str]:
    """Return the MPI transport settings that are explicitly set, keyed by parameter or variable name."""
    chosen = {name: value for name in OPEN_MPI if (value := text_of(name))}
    return chosen | {name: os.environ[name] for name in VARIABLES if name in os.environ}


def port_rates(node: MPI.Intracomm) -> list[float | None]:
    """Return the nominal rate of each port that the ranks of a node use, unless `uses_tcp`. Collective over them.

    No counter is read: other traffic must not change the algorithms, and with them the rounding of sums.
    """
    requests = node.gather(interfaces.requested_ports())
    ports = interfaces.permitted(interfaces.active_ports(), requests) if requests else []
    return node.bcast([port.rate for port in interfaces.fastest(ports)])


def uses_tcp(comm: MPI.Intracomm, nodes: Sequence[int]) -> bool:
    """Return whether any rank receives the `probe` by TCP. Collective."""
    with waiting_for_all(comm, "probe the network"):
        return any(comm.allgather(bool(probe(comm, nodes))))


def probe(comm: MPI.Intracomm, nodes: Sequence[int]) -> set[str]:
    """Pass a message around the nodes, and return the local addresses at which it arrived by TCP, if any. Collective.

    Args:
        comm: A communicator without pending messages.
        nodes: The node of each rank. The k-th ranks of all nodes form a ring, because ranks may use different ports.
    """
    from hpcdist.util.host.tcp_connections import received_bytes  # a job on one node does not need it

    ring = _ring_of(comm.rank, nodes)
    if len(ring) == 1:
        return set()
    position = ring.index(comm.rank)
    source = ring[position - 1]
    target = ring[(position + 1) % len(ring)]
    before = received_bytes()
    _shift(comm, [], source, target)  # the probe must not arrive before that reading
    comm.Sendrecv(bytearray(PROBE_NBYTES), target, recvbuf=bytearray(PROBE_NBYTES), source=source)
    _shift(comm, [], source, target)  # a buffered send may not have opened its connections yet
    after = received_bytes()
    of_source = set(_shift(comm, [end.remote_port << 16 | end.local_port for end in after], target, source))
    arrived: Counter[str] = Counter()
    for end, nbytes in after.items():
        if (end.local_port << 16 | end.remote_port) in of_source:
            arrived[end.local_address] += nbytes - before.get(end, 0)
    if arrived.total() < PROBE_NBYTES // 2:
        return set()
    return {address for address, nbytes in arrived.items() if nbytes >= arrived.total() / (8 * len(arrived))}


def _shift(comm: MPI.Intracomm, numbers: list[int], target: int, source: int) -> list[int]:
    """Send `numbers`, and return those of `source`. `comm.sendrecv` needs MPI_Mprobe, which can fail over libfabric."""
    count = np.array([len(numbers)])
    comm.Sendrecv_replace(count, target, source=source)
    received = np.empty(count[0], np.int64)
    comm.Sendrecv(np.array(numbers, np.int64), target, recvbuf=received, source=source)
    return received.tolist()


def _ring_of(rank: int, nodes: Sequence[int]) -> list[int]:
    members = defaultdict(list)
    for member, node in enumerate(nodes):
        members[node].append(member)
    index = members[nodes[rank]].index(rank)
    return [ranks[index] for ranks in members.values() if index < len(ranks)]


class NodeReport(NamedTuple):
    """One node's observation of the probe.

    Attributes:
        host: Its name.
        transport: See `Network`.
        rates: The rate in bytes/s of each interface or port that carried the probe, or None if that is unknown.
        active_ports: The fabric of each active RDMA port.
    """

    host: str
    transport: str
    rates: dict[str, float | None]
    active_ports: dict[str, str]


def _observe(parent: MPI.Intracomm, nodes: Sequence[int]) -> Network:
    comm = revoke_with_parent(parent.Dup(), parent)
    node = nodes[comm.rank]
    is_leader = nodes.index(node) == comm.rank
    before = interfaces.traffic() if is_leader else {}
    kernels = [kernel for kernel in comm.allgather(read_attribute(BOOT_ID) if is_leader else "") if kernel]
    virtual = len(set(kernels)) < len(kernels)
    probes = comm.allgather((probe(comm, nodes), interfaces.requested_ports()))
    report = None
    if is_leader:
        addresses, requests = zip(*(probes[rank] for rank in range(comm.size) if nodes[rank] == node), strict=True)
        report = _report(set().union(*addresses), requests, before, virtual)
    reports = [report for report in comm.gather(report) or () if report]
    network = None
    if comm.rank == 0:
        network = replace(combine(reports), virtual=virtual, fault_tolerant=survives(), settings=transport_settings())
    shared: Network = comm.bcast(network)
    comm.Free()
    return shared


def _report(addresses: set[str], requests: Sequence[str], before: Readings, virtual: bool) -> NodeReport:
    """Describe this node, given the results of `probe` and `requested_ports` on its ranks."""
    from hpcdist.util.host.link_rate import interface_rates  # a job on one node does not need it

    host = MPI.Get_processor_name()
    ports = interfaces.active_ports()
    fabrics = {port.name: port.fabric for port in ports}
    if addresses:
        rates = interface_rates(only_shaped=virtual)
        return NodeReport(host, TCP, {name: rates.get(name) for name in interfaces.matching(addresses)}, fabrics)
    time.sleep(COUNTER_LIFESPAN)
    used = carriers(interfaces.permitted(ports, requests), interfaces.since(before))
    transport = _common(port.fabric for port in used)
    return NodeReport(host, transport, {port.name: port.rate for port in used}, fabrics)


def carriers(ports: Iterable[Port], traffic: Traffic) -> list[Port]:
    """Return the ports that can have carried the probe. It passes in both directions, unlike a transfer of files."""

    def nbytes(port: Port, direction: str) -> int:
        counts = traffic.get(port.name, {})
        return counts.get(direction) or LARGEST_PACKET * counts.get(f"{direction}_packets", 0)

    return [port for port in ports if min(nbytes(port, "sent"), nbytes(port, "received")) >= LEAST_NBYTES]


def combine(reports: Sequence[NodeReport]) -> Network:
    """Return the description of a job from those of its nodes."""
    rates = [sum(filter(None, report.rates.values())) if all(report.rates.values()) else 0 for report in reports]
    on_tcp = [report for report in reports if report.transport == TCP]
    idle_ports = {name: fabric for report in on_tcp for name, fabric in report.active_ports.items()}
    return Network(
        transport=_common(report.transport for report in reports),
        ports=sorted({name for report in reports for name in report.rates}),
        rate=min(rates) or None,
        idle_ports=idle_ports,
        hosts_without_rdma=[report.host for report in on_tcp if idle_ports and not report.active_ports],
    )


def _common(transports: Iterable[str]) -> str:
    known = set(transports) - {UNKNOWN}
    return MIXED if len(known) > 1 else next(iter(known), UNKNOWN)
