"""Cluster topologies for the simulator: hosts, their GPUs and NICs, and the switches between them.

Bandwidth is modelled as a tree: hosts attach to leaf switches, leaf switches to spines, and so on, with unlimited
bandwidth above the top tier. A fat tree has an oversubscription of 1 at every tier. In a rail-optimized network, the
i-th NICs of a group of hosts share a leaf switch of their own.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Annotated, Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from hpcdist.schedule.cost import Model
from hpcdist.simulate.gpus import GEMM_EFFICIENCY, GPUS
from hpcdist.simulate.toml_tables import PositiveCount
from hpcdist.util.hostlist import MAX_HOSTS

MAX_RESOURCES = 1 << 24  # limit on the rank slots of a topology, on its NICs, and on the uplinks of one tier
HOST_MEMORY = 300e9  # B/s that two sockets with 8 channels of DDR4-3200 each sustain: three quarters of their peak

Oversubscription = Annotated[float, msgspec.Meta(ge=1e-9, le=1e9, description="above 0 (from 1e-9 to 1e9)")]


@dataclass(frozen=True)
class Tier:
    """One level of switches, each of which connects a group of hosts or lower-level switches.

    Attributes:
        groups: The switch index of each host.
        rate: Total uplink bandwidth of one switch, per direction [B/s].
        links: Number of uplinks per switch.
    """

    groups: tuple[int, ...]
    rate: float
    links: int = 1


@dataclass(frozen=True)
class Topology:
    """A cluster's hosts and network. Ranks fill the hosts in order.

    Attributes:
        hosts: Host names.
        ranks: Ranks per host, each with its own GPU or cores.
        nics: NICs per host. A host's ranks are divided among them in order.
        nic: Bandwidth of one NIC, per direction [B/s].
        latency: Host-to-host message latency, excluding switches [s].
        overhead: The part of `latency` that is processor time, half at each end [s]. Each further concurrent message
            costs this much.
        tiers: Switch levels, starting at the leaves.
        switch: Latency of one switch [s].
        rails: Whether each NIC of a host attaches to a different leaf switch.
        domain: Number of adjacent hosts that share the fast intra-host fabric, as in an NVLink domain.
        inside: Bandwidth of that fabric, per rank and direction [B/s].
        inside_latency: Message latency of that fabric [s].
        reducing: Reduction time [s/B].
        flops: Sustained compute rate of one rank [FLOP/s].
        eager: Eager limit: the largest message that does not wait for its receiver [bytes].
        copying: Processor time per byte of a message, half at each end [s/B].
        burst: Token-bucket size: the amount that a link can send at once after being idle [bytes].
        window: Maximum data in flight per connection [bytes]. If nonzero, collectives are simulated packet by packet.
            If 0, messages share links fairly. Training steps always use fair sharing.
        call: Fixed cost of one collective call, such as a kernel launch [s].
        fused: Whether a receiver reduces data while it arrives, as GPU kernels do, instead of afterwards.
        sharp: Rate at which NVLink SHARP reduces or multicasts, per rank and direction [B/s]; 0 if there is none.
        memory: Memory bandwidth that the ranks of a host share [B/s]; 0 if it is no limit.
        gpu: The type of GPU, a key of `gpus.GPUS`; empty if unknown.
        gpu_memory: Memory of one GPU [bytes]; 0 for the usual amount of its type.
        board: Number of GPUs that are linked in pairs instead of through a switch; 0 if there is a switch. A job on
            fewer of them gets only a part of `inside`. Only the model of NCCL uses this.
        through_cpu: Whether the GPUs reach the NICs through the CPU. The model of NCCL also assumes this of small hosts
            with fewer NICs than GPUs.
    """

    hosts: tuple[str, ...]
    ranks: int = 1
    nics: int = 1
    nic: float = 12.5e9
    latency: float = 5e-6
    overhead: float = 0.0
    tiers: tuple[Tier, ...] = ()
    switch: float = 0.0
    rails: bool = False
    domain: int = 1
    inside: float = inf
    inside_latency: float = 0.0
    reducing: float = 0.0
    flops: float = 0.0
    eager: int = 0
    copying: float = 0.0
    burst: float = 0.0
    window: int = 0
    call: float = 0.0
    fused: bool = False
    sharp: float = 0.0
    memory: float = 0.0
    gpu: str = ""
    gpu_memory: float = 0.0
    board: int = 0
    through_cpu: bool = False

    @property
    def size(self) -> int:
        """The number of ranks that fit on the hosts."""
        return len(self.hosts) * self.ranks

    @property
    def domain_ranks(self) -> int:
        """The number of ranks that share the fast fabric: those of one host, or of one NVLink domain."""
        return self.ranks * self.domain

    def at_each_end(self, nbytes: Any) -> Any:
        """Return the processor time in seconds that a message of `nbytes` costs its sender, and also its receiver."""
        return (self.overhead + self.copying * nbytes) / 2

    def check_size(self) -> None:
        """Raise a `ValueError` if the cluster is too large to simulate: it has too many ranks, NICs or uplinks."""
        counts = [("hosts x ranks", self.size), ("hosts x nics", len(self.hosts) * self.nics)]
        counts += [("switches x links", (max(tier.groups) + 1) * tier.links) for tier in self.tiers]
        for what, count in counts:
            if count > MAX_RESOURCES:
                raise ValueError(f"{what} must be at most {MAX_RESOURCES:,}, got {count:,}")

    def rack_of(self, slots: NDArray) -> NDArray:
        """Return the rack (leaf switch) of each slot, a place for one rank on a host; 0 if there are no switches."""
        return np.asarray(self.tiers[0].groups)[slots // self.ranks] if self.tiers else np.zeros_like(slots)

    def distances(self, slots: NDArray | None = None) -> NDArray:
        """Return the matrix of relative costs per byte between slots (places for one rank on a host) under full load.

        The cost is 0 within a host or NVLink domain, 1 under one leaf switch, and higher across oversubscribed links.

        Args:
            slots: The slots to include. Default: all.
        """
        hosts = (np.arange(self.size) if slots is None else slots) // self.ranks
        own = self.nics * self.nic  # bandwidth of one host
        matrix = np.ones((len(hosts), len(hosts)))
        for tier in self.tiers:
            groups = np.asarray(tier.groups)[hosts]
            shared = (np.bincount(tier.groups) * own / tier.rate)[groups]  # oversubscription of the uplink
            apart = np.not_equal.outer(groups, groups)
            for index in (shared, shared[:, np.newaxis]):
                np.maximum(matrix, index, out=matrix, where=apart)
        domains = hosts // self.domain
        matrix[np.equal.outer(domains, domains)] = 0
        return matrix

    def of(self, size: int) -> Topology:
        """Return a copy of this topology that keeps only as many hosts, from the first, as `size` ranks need.

        Raises:
            ValueError: If `size` ranks do not fit.
        """
        if size > self.size:
            raise ValueError(f"{size} ranks do not fit on {len(self.hosts)} hosts with {self.ranks} ranks each")
        hosts = -(-size // self.ranks)
        tiers = tuple(replace(tier, groups=tier.groups[:hosts]) for tier in self.tiers)
        return replace(self, hosts=self.hosts[:hosts], tiers=tiers)


class Switches(msgspec.Struct, forbid_unknown_fields=True):
    """A `[[switches]]` table of a topology file: one tier of switches, each serving `hosts` consecutive hosts."""

    hosts: PositiveCount
    oversubscription: Oversubscription = 1.0
    links: PositiveCount = 1


def of_racks(racks: Sequence[Sequence[str]], oversubscription: float = 4.0, **others: Any) -> Topology:
    """Build a topology from the host names in each rack. `others` sets further fields of `Topology`."""
    hosts = tuple(host for rack in racks for host in rack)
    if not hosts:
        raise ValueError("racks must list at least one host")
    if len(set(hosts)) < len(hosts):
        raise ValueError(
            f"racks lists host {Counter(hosts).most_common(1)[0][0]} more than once; remove the repetition"
        )
    plain = Topology(hosts, **others)
    groups = tuple(number for number, rack in enumerate(racks) for _ in rack)
    rate = max(map(len, racks)) * plain.nics * plain.nic / oversubscription
    return replace(plain, tiers=(Tier(groups, rate),) if len(racks) > 1 else ())


def uniform_topology(hosts: int, switches: Sequence[Switches] = (), **others: Any) -> Topology:
    """Build a topology of `hosts` identical hosts under the given switch tiers. `others` sets further fields."""
    if not 1 <= hosts <= MAX_HOSTS:
        raise ValueError(f"a topology must have 1 to {MAX_HOSTS:,} hosts, got {hosts:,}")
    plain = Topology(tuple(f"n{number}" for number in range(hosts)), **others)
    tiers, below = [], 1
    for level in switches:
        if level.hosts < 1 or level.hosts % below or level.oversubscription <= 0 or level.links < 1:
            raise ValueError(
                f"invalid switch tier for {level.hosts} hosts: hosts must be a positive multiple of {below} (the tier "
                "below), and oversubscription and links must be positive"
            )
        rate = level.hosts * plain.nics * plain.nic / level.oversubscription
        tiers.append(Tier(tuple(number // level.hosts for number in range(hosts)), rate, level.links))
        below = level.hosts
    return replace(plain, tiers=tuple(tiers))


def from_cost_model(model: Model, size: int) -> Topology:
    """Build a flat topology of `size` single-rank hosts from the parameters of a cost model."""
    return fitted(
        uniform_topology(size, nic=1 / max(model.beta, 1e-30)), replace(model, burst_beta=0.0)
    )  # beta already includes it


def fitted(topology: Topology, model: Model) -> Topology:
    """Return `topology` with its latency, overhead, copy and reduction times taken from a measured cost model.

    The cost model is measured while all hosts send, but its values are also used when only some do. This is valid even
    for virtual hosts that share CPU cores: a waiting rank polls, so it uses as much CPU time as a busy one.
    """
    overhead = model.alpha - model.in_flight(model.alpha)
    return replace(topology, latency=model.alpha, overhead=overhead, copying=model.burst_beta, reducing=model.gamma)


# --- presets ---

_LEAVES = [Switches(hosts=32, links=32), Switches(hosts=512, oversubscription=2.0, links=256)]
_GPU_HOST: dict[str, Any] = {
    "ranks": 8,
    "nics": 8,
    "nic": 50e9,  # ConnectX-7, 400 Gbit/s
    "latency": 1.5e-6,  # InfiniBand with GPUDirect RDMA
    "overhead": 1e-6,
    "switch": 3e-7,
    "rails": True,
    "inside_latency": 2e-6,
    "call": 6.6e-6,  # the lowest base latency in NCCL's tuning model
    "fused": True,
}


def gpu_defaults(name: str) -> dict[str, Any]:
    """Return the fields of `Topology` that follow from the type of GPU."""
    gpu = GPUS[name]
    reducing = 3 / gpu.hbm  # two operands are read and one is written
    return {"gpu": name, "inside": gpu.nvlink, "sharp": gpu.sharp, "flops": gpu.sustained, "reducing": reducing}


def _chip(tflops: float, gigabytes: int) -> dict[str, Any]:
    """Return the fields of `Topology` for a GPU's dense BF16 peak and its memory, as data sheets give them."""
    return {"flops": round(GEMM_EFFICIENCY * tflops) * 1e12, "gpu_memory": gigabytes * 1e9}


_SMALL_BOARD = _GPU_HOST | {"ranks": 4, "nics": 4, "board": 4}
_NVL72 = _GPU_HOST | gpu_defaults("gb200") | {"ranks": 4, "nics": 4, "domain": 18}
_CARDS = _GPU_HOST | {"nics": 2, "nic": 25e9, "rails": False}
_PCIE_5 = 35e9  # B/s that a ring achieves between cards; generation 4 has half of the rate

# a100, h100, h200, h800 and gb200 rest on the measurements of `hpcdist bench accuracy`. The other rates are nominal,
# derived from related GPUs, or from these sources:
# - b200, mi300x, peak rates and memory sizes: S. Bekman,
#   https://github.com/stas00/ml-engineering/blob/744d01e18b79512572f64a6bbd8b5f4a725203a7/network/README.md
# - gh200: CSCS, https://docs.cscs.ch/alps/hardware
# - h100-pcie: https://github.com/NVIDIA/nccl/issues/1639
PRESETS: dict[str, dict[str, Any]] = {
    "h100": _GPU_HOST | gpu_defaults("h100"),
    "h200": _GPU_HOST | gpu_defaults("h200"),
    "h800": _GPU_HOST | gpu_defaults("h800"),
    "a100": _GPU_HOST | gpu_defaults("a100") | {"nic": 25e9},  # ConnectX-6, 200 Gbit/s
    "gb200": _NVL72,
    "gb300": _NVL72 | _chip(2500, 288) | {"nic": 100e9},  # ConnectX-8, 800 Gbit/s
    "b200": _GPU_HOST | gpu_defaults("gb200") | _chip(2250, 180) | {"sharp": 480e9},
    "gh200": gpu_defaults("h100")
    | _SMALL_BOARD
    | _chip(989, 96)
    | {"sharp": 0.0, "nic": 25e9, "latency": 5e-6, "rails": False},  # Slingshot 11
    "h20": _GPU_HOST | gpu_defaults("h100") | _chip(148, 96),
    "a800": _GPU_HOST | gpu_defaults("a100") | {"nic": 25e9, "inside": 160e9},  # 8 of the A100's 12 NVLinks
    "mi300x": _GPU_HOST | {"inside": 313e9, "board": 8, "flops": 668e12, "gpu_memory": 192e9},
    "h100-4": gpu_defaults("h100") | _SMALL_BOARD | {"sharp": 0.0},
    "a100-4": gpu_defaults("a100") | _SMALL_BOARD | {"nic": 25e9},
    "h100-pcie": _CARDS | _chip(756, 80) | {"inside": _PCIE_5},
    "a100-pcie": _CARDS | gpu_defaults("a100") | {"inside": _PCIE_5 / 2},
    "l40s": _CARDS | _chip(362, 48) | {"inside": _PCIE_5 / 2},
    # Two 64-core sockets and two 100 Gbit/s NICs, with the ping-pong figures that ARCHER2 publishes.
    "cpu": {
        "ranks": 128,
        "nics": 2,
        "nic": 12.5e9,
        "latency": 2.6e-6,
        "inside": 27e9,
        "inside_latency": 7e-7,
        "reducing": 1e-10,
        "memory": HOST_MEMORY,
    },
}


def named(name: str, size: int) -> Topology:
    """Build a built-in cluster topology, such as "h100", with enough hosts for `size` ranks."""
    values = PRESETS[name]
    hosts = -(-size // values["ranks"])
    domain = values.get("domain", 1)
    leaf, spine = (
        (msgspec.structs.replace(level, hosts=level.hosts // 16 * domain) for level in _LEAVES)
        if domain > 1
        else _LEAVES
    )
    return uniform_topology(hosts, [level for level in (leaf, spine) if level.hosts < hosts], **values)
