"""List the causes that a low bandwidth allows, by simulating the machine with each common fault."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import filterfalse
from operator import itemgetter
from statistics import median
from typing import NamedTuple

from hpcdist.simulate.gpus import GPUS
from hpcdist.simulate.nccl import EXCHANGE, NVLINK_RATE, OWN_NIC, P2P_EFFICIENCY, SHARED_NIC, SHARED_NIC_P2P
from hpcdist.simulate.step_costs import Prediction
from hpcdist.simulate.topology import Topology
from hpcdist.tools.analyze.logs.curve import Curve
from hpcdist.tools.analyze.machine import GBIT, Machine, with_nics

MATCH = math.log(1.4)  # a fault explains a measurement if their times are within this factor
LESS_LIKELY = math.log(1.25)  # between hosts, a fault of the NICs comes first unless another matches this much better
MOST_CAUSES = 3  # that match the rate
FASTEST_TCP = 3.0  # over `TCP_RATE`, with many sockets
TCP_RATE = 3e9  # B/s that NCCL or MPI typically reach over sockets, on any fast NIC
THROUGH_HOST = 1 / 3  # fraction of the PCIe rate that is typically left when GPUs copy through host memory
SLOW_PART = "a single slow host or link, which limits all ranks; test smaller sets of hosts, as slow-hosts does"
UNCACHED = 16 << 20  # bytes, from which caches and buffers cannot make a size faster than its links
PCIE_4 = 24e9
FEWER_NICS, SLOWER_NICS, SOCKETS, NO_GPU_DIRECT, IN_HOST = "fewer NICs", "slower NICs", "sockets", "no GDR", "in host"


class Fault(NamedTuple):
    """A fault: what the measured rate would then be, how to check it, the machine that has it, and its kind.

    `headroom` is set for a fallback path, whose rate is only typical: the path may be any amount slower, or that factor
    faster. `matches` says whether the typical rate is the measured one.
    """

    rate_of: str
    check: str
    topology: Topology
    kind: str = IN_HOST
    headroom: float = 0.0
    matches: bool = True

    def __str__(self) -> str:
        return f"{'this is the rate of' if self.matches else 'the rate also allows'} {self.rate_of}; {self.check}"


def matching_faults(curve: Curve, machine: Machine, ruled_out: Callable[[Fault], bool]) -> list[Fault]:
    """Return the faults with which the machine could take the times of `curve`, the closest first.

    `curve` should have only large sizes. Of the faults that differ only in degree, the closest is returned.
    """
    best: dict[str, tuple[float, Fault]] = {}
    allowed = []
    for fault in filterfalse(ruled_out, _faults(curve, machine)):
        expected = machine.expect(curve, fault.topology)
        ratio = median(point.seconds / each.seconds for point, each in zip(curve.points, expected, strict=True))
        if (distance := abs(math.log(ratio))) <= MATCH:
            distance += LESS_LIKELY * (machine.uses_network and fault.kind in (IN_HOST, NO_GPU_DIRECT))
            if fault.check not in best or distance < best[fault.check][0]:
                best[fault.check] = distance, fault
        elif ratio * fault.headroom >= 1:
            allowed.append((distance, fault._replace(matches=False)))
    closest = sorted(best.values(), key=itemgetter(0))
    listed = [*closest[:MOST_CAUSES], *(pair for pair in closest[MOST_CAUSES:] if pair[1].headroom)]
    return [fault for _, fault in (*listed, *sorted(allowed, key=itemgetter(0)))]


def is_too_fast(curve: Curve, machine: Machine, fault: Fault) -> bool:
    """Return whether any time of a large size is shorter than the busiest link of the faulty machine would need."""
    large = [point for point in curve.points if curve.nbytes(point) >= UNCACHED] or curve.points[-1:]
    only_links = replace(fault.topology, copying=0.0, reducing=0.0)
    for point, expected in zip(large, machine.expect(replace(curve, points=large), only_links), strict=True):
        least = expected.transfer * _efficiency(curve, machine, expected) / max(1.0, fault.headroom)
        times = point.seconds, curve.in_place.get(point.size), *curve.cycles.get(point.size, ())
        if min(filter(None, times)) < least:
            return True
    return False


def _efficiency(curve: Curve, machine: Machine, expected: Prediction) -> float:
    """Return the fraction of the busiest link's line rate that a prediction assumes."""
    if not curve.nccl:
        return 1.0
    is_shared = machine.through_cpu and expected.limit.startswith("NIC")
    if expected.name == EXCHANGE:
        return P2P_EFFICIENCY * (SHARED_NIC_P2P if is_shared else OWN_NIC)
    return SHARED_NIC if is_shared else OWN_NIC


def over_sockets(curve: Curve, topology: Topology) -> Fault:
    """Return the fault that messages between hosts use TCP."""
    check = "check that the RDMA driver or network plugin is loaded; " + (
        "NCCL_DEBUG=INFO names the transport" if curve.nccl else "compare with ib_write_bw"
    )
    return Fault("TCP sockets instead of RDMA", check, with_nics(topology, 1, TCP_RATE), SOCKETS, FASTEST_TCP)


def other_causes(curve: Curve, machine: Machine) -> list[str]:
    """Return the causes that can give any rate."""
    library = (
        "NCCL's settings or version; unset the NCCL_ variables, and repeat the test with another version"
        if curve.nccl
        else "the MPI library: its transport, settings or choice of algorithm; repeat the test with another library"
    )
    return [library, SLOW_PART] if machine.uses_network else [library]


def _faults(curve: Curve, machine: Machine) -> Iterator[Fault]:
    if machine.uses_network:
        yield from _network_faults(curve, machine.topology)
    topology = machine.topology
    if curve.nccl and topology.ranks > 1:
        pcie, has_links = _pcie(topology), topology.inside >= NVLINK_RATE
        alone = "repeat the test on one host, and " * machine.uses_network
        for rate_of, check, rate in (
            ("PCIe instead of NVLink", "check `nvidia-smi topo -m`, the fabric manager and NCCL_P2P_DISABLE", pcie),
            ("copies through host memory", "check NCCL_P2P_DISABLE and PCIe ACS", THROUGH_HOST * pcie),
            ("half of the NVLinks", "check `nvidia-smi nvlink --status` on every GPU", topology.inside / 2),
        ):
            if rate < topology.inside and (has_links or "NVLink" not in rate_of):
                headroom = 0.0 if rate_of.startswith("half") else 1.0
                yield Fault(rate_of, alone + check, replace(topology, inside=rate, sharp=0.0), headroom=headroom)
        if topology.sharp and curve.collective == "allreduce":
            without = replace(topology, sharp=0.0)
            yield Fault("NVLink without SHARP", "check NCCL_NVLS_ENABLE and the fabric manager", without)
    if topology.memory and topology.ranks > 2:
        for share, rate_of in ((2, "one socket's memory"), (8, "one NUMA node's memory")):
            slower = replace(topology, memory=topology.memory / share)
            yield Fault(rate_of, "check the binding of the ranks and the memory policy", slower)


def _pcie(topology: Topology) -> float:
    return GPUS[topology.gpu].pcie if topology.gpu else PCIE_4


def _network_faults(curve: Curve, topology: Topology) -> Iterator[Fault]:
    nics, rate = topology.nics, topology.nic
    variable = "NCCL_IB_HCA" if curve.nccl else "UCX_NET_DEVICES or the provider's NIC policy"
    for left in sorted({1, 2, nics // 4, nics // 2} & set(range(1, nics))):
        check = f"check {variable}, and with `ibstat` that every port is active and visible in the container"
        yield Fault(f"{left} NIC{'s' * (left > 1)} of {nics}", check, with_nics(topology, left, rate), FEWER_NICS)
    for share in (2, 4):
        rate_of = f"NICs at {rate / share / GBIT:.3g} instead of {rate / GBIT:.3g} Gbit/s"
        check = "check link speeds and PCIe widths on every host"
        yield Fault(rate_of, check, with_nics(topology, nics, rate / share), SLOWER_NICS)
    if curve.device and (staged := THROUGH_HOST * _pcie(topology) * min(1, topology.ranks / nics)) < rate:
        check = "check the nvidia-peermem module or DMA-BUF, and with `lspci -vvv` that PCIe ACS is off"
        yield Fault("transfers without GPUDirect RDMA", check, with_nics(topology, nics, staged), NO_GPU_DIRECT, 1.0)
    if rate > TCP_RATE:
        yield over_sockets(curve, topology)
