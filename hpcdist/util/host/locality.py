"""Find the GPUs and the RDMA ports that are nearest to a set of cores, from Linux's sysfs."""

from __future__ import annotations

from collections.abc import Sequence, Set
from itertools import takewhile
from operator import eq
from pathlib import Path
from typing import NamedTuple

from hpcdist.util.host import interfaces
from hpcdist.util.host.placement import SYSFS, cpus_in, read_attribute


class PciDevice(NamedTuple):
    """A GPU or an RDMA port.

    Attributes:
        name: A GPU's PCI address, or UCX's name of a port, such as "mlx5_0:1".
        cpus: The cores of its NUMA node. It is empty if they are unknown.
        path: The bridges and switches that lead to it.
    """

    name: str
    cpus: frozenset[int] = frozenset()
    path: tuple[str, ...] = ()

    def is_far_from(self, cpus: Set[int]) -> bool:
        """Return whether the device is known to be on another NUMA node than all of `cpus`."""
        return bool(self.cpus and cpus) and self.cpus.isdisjoint(cpus)


def gpu_at(bus_id: str, sysfs: Path = SYSFS) -> PciDevice:
    """Return the GPU with CUDA's `bus_id`, which is in upper case and may have a domain of 8 digits."""
    return _device(bus_id, sysfs / "bus/pci/devices" / bus_id.lower()[-len("0000:00:00.0") :], sysfs)


def fastest_ports(sysfs: Path = SYSFS) -> list[PciDevice]:
    """Return the active RDMA ports of the highest rate; those of InfiniBand, if Ethernet has the same rate."""
    with_ucx = (interfaces.INFINIBAND, interfaces.ROCE, interfaces.SOFT_ROCE, interfaces.OMNI_PATH)
    ports = interfaces.fastest([port for port in interfaces.active_ports(sysfs) if port.fabric in with_ucx])
    return [_device(port.ucx_name, port.folder.parents[1] / "device", sysfs) for port in ports]


def _device(name: str, folder: Path, sysfs: Path) -> PciDevice:
    numa_node = sysfs / f"devices/system/node/node{read_attribute(folder / 'numa_node')}"
    cpus = cpus_in([folder / "local_cpulist"]) or cpus_in([numa_node / "cpulist"])
    return PciDevice(name, frozenset(cpus), folder.resolve().parts)


def assign_gpus(affinities: Sequence[Set[int]], gpus: Sequence[PciDevice]) -> list[int]:
    """Return a GPU's index for each rank of a node, given the ranks' cores. No GPU is shared while another is idle.

    The pairs with the largest share of a rank's cores next to the GPU are served first. Among equals, a rank gets the
    GPU of its own number, so that nothing changes where ranks are not bound or the topology is unknown.
    """

    def preference(pair: tuple[int, int]) -> tuple[float, bool]:
        rank, gpu = pair
        near = len(gpus[gpu].cpus.intersection(affinities[rank])) / max(1, len(affinities[rank]))
        return -near, gpu != rank % len(gpus)

    pairs = sorted(((rank, gpu) for rank in range(len(affinities)) for gpu in range(len(gpus))), key=preference)
    chosen: dict[int, int] = {}
    while len(chosen) < len(affinities):
        idle = set(range(len(gpus)))
        for rank, gpu in pairs:
            if rank not in chosen and gpu in idle:
                chosen[rank] = gpu
                idle.remove(gpu)
    return [chosen[rank] for rank in range(len(affinities))]


def nearest_ports(ports: Sequence[PciDevice], cpus: Set[int], gpu: PciDevice | None) -> list[PciDevice]:
    """Return the ports that share the most PCI switches with `gpu` and, among those, are next to it or to `cpus`."""

    def nearness(port: PciDevice) -> tuple[int, bool]:
        if gpu is None:
            return 0, not port.is_far_from(cpus)
        shared = takewhile(bool, map(eq, port.path, gpu.path))
        return sum(shared), not port.is_far_from(gpu.cpus or cpus)

    best = max(map(nearness, ports), default=None)
    return [port for port in ports if nearness(port) == best]
