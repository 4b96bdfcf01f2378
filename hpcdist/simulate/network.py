"""The simulated network: the processors and links of a topology as numbered resources, and message routing."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from math import inf
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from hpcdist.simulate.flows import Resources
from hpcdist.simulate.topology import Topology

Ints = NDArray[np.int64]
NANOSECONDS = 1e9  # a processor's rate: compute tasks are measured in nanoseconds, as messages are in bytes
AT_ONCE = 1e3  # a link sends a burst at this multiple of its rate
REDUCTION_COPIES = 1.5  # memory traffic of a reduction (two reads and a write), relative to that of a copy
NVSWITCH = 1 << 40  # the NVSwitches of NVLink domain d are addressed as the rank NVSWITCH + d
SPREAD, ECMP = ROUTING = "spread", "ecmp"


@dataclass(frozen=True)
class ResourceGroup:
    """A consecutively numbered group of simulated links or processors of one kind, such as all outgoing NICs."""

    name: str
    first: int
    count: int
    rate: float

    def __contains__(self, resource: int) -> bool:
        return self.first <= resource < self.first + self.count


class Exchange(NamedTuple):
    """Many concurrent messages, such as an all-to-all, combined into one simulator task.

    `nbytes` is the traffic on the bottleneck link. `uses` lists all links involved, and `shares` gives the traffic on
    each as a multiple of `nbytes`. `latency` is that of the slowest route, in seconds.
    """

    nbytes: float
    uses: Ints
    shares: NDArray[np.float64]
    latency: float


class Network:
    """The processors, NICs and links of a topology, as resources for the simulator.

    Args:
        topology: The cluster to simulate.
        routing: "spread" balances traffic over all links between switches. "ecmp" assigns each pair of ranks to one
            link by a hash.
        seed: Random seed for the ECMP hash and the jitter.
        jitter: Standard deviation of the logarithm of a random factor applied to each task's work.
    """

    def __init__(self, topology: Topology, routing: str = SPREAD, seed: int = 0, jitter: float = 0.0) -> None:
        self.topology, self.routing, self.seed, self.jitter = topology, routing, seed, jitter
        self.kinds: list[ResourceGroup] = []
        hosts, size = len(topology.hosts), topology.size
        self.processors = self._add("processor", size, NANOSECONDS)
        inside = topology.inside if topology.inside < inf else 0.0
        self.inside = [self._add(f"fast link {end}", size, inside) for end in ("out", "in")] if inside else []
        self.nics = [self._add(f"NIC {end}", hosts * topology.nics, topology.nic) for end in ("out", "in")]
        # per tier: the up and down links, the switch of each NIC, and the number of separately modelled links
        self.links: list[tuple[list[ResourceGroup], Ints, int]] = []
        for number, tier in enumerate(topology.tiers):
            switch = np.repeat(tier.groups, topology.nics)
            rate, lanes = tier.rate, tier.links if routing == ECMP else 1
            if topology.rails and number == 0:
                switch = switch * topology.nics + np.arange(len(switch)) % topology.nics
                rate /= topology.nics
                lanes = max(1, lanes // topology.nics)
            count, name = (int(switch.max()) + 1) * lanes, "leaf" if number == 0 else f"tier {number + 1}"
            kinds = [self._add(f"link {end} of {name} switch", count, rate / lanes) for end in ("up", "down")]
            self.links.append((kinds, switch, lanes))
        self.sharp = [self._add(f"NVLink SHARP {end}", size, topology.sharp) for end in ("out", "in") if topology.sharp]
        # Each end of a message copies it, which reads and writes every byte.
        self.memory = self._add("memory", hosts, topology.memory / 2) if topology.memory else None
        self.rates = np.concatenate([np.full(kind.count, kind.rate) for kind in self.kinds])
        self.burst, self.saved = self.rates.copy(), np.zeros(len(self.rates))
        for kind in (*self.nics, *(kind for kinds, *_ in self.links for kind in kinds)):
            of_kind = slice(kind.first, kind.first + kind.count)
            self.burst[of_kind], self.saved[of_kind] = AT_ONCE * kind.rate, topology.burst

    def _add(self, name: str, count: int, rate: float) -> ResourceGroup:
        first = self.kinds[-1].first + self.kinds[-1].count if self.kinds else 0
        self.kinds.append(ResourceGroup(name, first, count, rate))
        return self.kinds[-1]

    @property
    def resources(self) -> Resources:
        """The rate and burst allowance of every link and processor, in the form that the simulation engine takes."""
        return Resources(self.rates, np.maximum(self.burst, self.rates), self.saved)

    def slow(self, kinds: Sequence[ResourceGroup], number: int, share: float) -> None:
        """Slow down one processor or link: in each resource group in `kinds`, scale entry `number` by `share`."""
        self.rates[[kind.first + number for kind in kinds]] *= share

    def share_links(self, others: float) -> None:
        """Reserve the fraction `others` of every link between switches for background traffic."""
        for kinds, _, _ in self.links:
            for kind in kinds:
                self.rates[kind.first : kind.first + kind.count] *= 1 - others

    def kind_of(self, resource: int) -> ResourceGroup:
        """Return the group of links or processors, such as all outgoing NICs, that contains index `resource`."""
        return next(kind for kind in self.kinds if resource in kind)

    def name_of(self, resource: int) -> str:
        """Return a readable name for the link or processor with index `resource`, such as "NIC out of n3"."""
        kind = self.kind_of(resource)
        number = resource - kind.first
        if kind is self.processors or kind in self.inside or kind in self.sharp:
            return f"{kind.name} of rank {number}"
        if kind is self.memory:
            return f"{kind.name} of {self.topology.hosts[number]}"
        if kind in self.nics:
            host, nic = divmod(number, self.topology.nics)
            return f"{kind.name} of {self.topology.hosts[host]}" + f", number {nic}" * (self.topology.nics > 1)
        return f"{kind.name} {number}" if kind.count > 1 else kind.name

    # --- routing ---

    def switches_of(self, ranks: Ints) -> Ints:
        """Return the switches that take part in an in-network reduction over `ranks`, as extra rank numbers.

        These are the leaf switches of `ranks`, plus a root switch if there are several leaves. Switches are numbered
        after the last real rank, so that a schedule can send to them. Within one NVLink domain that has NVLink SHARP,
        the only switch is its NVSwitch.
        """
        if self.reduces_over_nvlink(ranks):
            return self.nvswitches_of(ranks)
        size, leaves = self.topology.size, np.unique(self.leaves[ranks])
        return size + (np.append(leaves, self.leaves.max() + 1) if len(leaves) > 1 else leaves)

    def nvswitches_of(self, ranks: Ints) -> Ints:
        """Return the NVSwitch of each NVLink domain that has one of `ranks`, as extra rank numbers."""
        return NVSWITCH + np.unique(ranks // self.topology.domain_ranks)

    def reduces_over_nvlink(self, ranks: Ints) -> bool:
        """Return whether NVLink SHARP alone can reduce over `ranks`."""
        return bool(self.sharp) and len(self.nvswitches_of(ranks)) == 1

    @cached_property
    def leaves(self) -> Ints:
        """The leaf switch that each rank is attached to, numbered from 0. In-network reduction groups ranks by it."""
        nics = self.nic_of(np.arange(self.topology.size))
        return (
            np.unique(self.links[0][1][nics], return_inverse=True)[1] if self.links else np.zeros(len(nics), np.int64)
        )

    def nic_of(self, rank: ArrayLike) -> Ints:
        """Return the index, among all NICs of the cluster, of the NIC that a rank uses."""
        host, place = np.divmod(rank, self.topology.ranks)
        return host * self.topology.nics + place * self.topology.nics // self.topology.ranks

    def route(self, src: ArrayLike, dst: ArrayLike, far: ArrayLike = False) -> tuple[Ints, NDArray[np.float64]]:
        """Route messages through the network.

        Args:
            src: Sending ranks.
            dst: Receiving ranks.
            far: Route as if the receiver were under different switches at every tier. Use this if `dst` stands in for
                a distant rank that is not simulated. It is implied if `src` equals `dst`.

        Returns:
            The links that each message uses (one row per message, -1 for none), and its latency in seconds.
        """
        src, dst, far = np.broadcast_arrays(np.atleast_1d(np.asarray(src, np.int64)), np.asarray(dst, np.int64), far)
        topology = self.topology
        if (last := max(src.max(initial=0), dst.max(initial=0))) >= topology.size:
            return self._to_nvswitches(src, dst) if last >= NVSWITCH else self._to_switches(src, dst)
        domain = topology.domain_ranks
        far = far | (src == dst)
        near = (src // domain == dst // domain) & ~far
        ends = self.nic_of(src), self.nic_of(dst)
        columns = [np.where(near, -1, nics.first + end) for nics, end in zip(self.nics, ends, strict=True)]
        columns += [
            np.where(near, links.first + rank, -1)
            for links, rank in zip(self.inside, (src, dst), strict=bool(self.inside))
        ]
        latency = np.where(near, topology.inside_latency, topology.latency - topology.overhead)
        latency += np.where(near, 0.0, topology.switch * bool(topology.tiers))
        for kinds, switch, lanes in self.links:
            one, other = switch[ends[0]], switch[ends[1]]
            crosses = ~near & ((one != other) | far)
            lane = _flow_hash(src, dst, self.seed) % lanes
            for kind, endpoint in zip(kinds, (one, other), strict=True):
                columns.append(np.where(crosses, kind.first + endpoint * lanes + lane, -1))
            latency += np.where(crosses, 2 * topology.switch, 0.0)
        if self.memory:
            columns += [self.memory.first + end // topology.ranks for end in (src, dst)]
        return np.stack(columns, axis=1), latency

    def weights(self, uses: Ints, reduce: ArrayLike) -> NDArray[np.float64]:
        """Return the load per byte on each resource in `uses`, a result of `route`, of messages that may be reduced."""
        weights = np.ones(uses.shape)
        if self.memory:
            weights[:, -1] += REDUCTION_COPIES * np.logical_and(reduce, uses[:, -1] >= self.memory.first)
        return weights

    def _to_nvswitches(self, src: Ints, dst: Ints) -> tuple[Ints, NDArray[np.float64]]:
        """Return the links and the latency of messages between ranks and the NVSwitches of their domain."""
        columns = [
            np.where(end < NVSWITCH, links.first + end, -1)
            for pair in (self.sharp, self.inside)
            for links, end in zip(pair, (src, dst), strict=bool(pair))
        ]
        return np.stack(columns, axis=1), np.full(len(src), self.topology.inside_latency / 2)

    def hops(self, src: Ints, dst: Ints) -> tuple[Ints, NDArray[np.float64]]:
        """Return the links that each message crosses, in order from sender to receiver, and its latency in seconds.

        The links form one row per message, with -1 for an unused hop.
        """
        uses, latency = self.route(src, dst)
        return np.concatenate([uses[:, ::2], uses[:, ::-2]], axis=1), latency

    def _to_switches(self, src: Ints, dst: Ints) -> tuple[Ints, NDArray[np.float64]]:
        """Return the links and the latency of messages to or from switches, as sent by an in-network reduction.

        Switches are addressed like ranks: the leaf switches follow the last rank, and the root switch comes last.
        """
        size, columns, latency = self.topology.size, [], np.full(len(src), self.topology.switch)
        above = size + len(np.unique(self.leaves))
        of_leaf = np.zeros(above, np.int64)  # index in `links` of the leaf switch of each rank or leaf
        if self.links:
            of_leaf[:size] = self.links[0][1][self.nic_of(np.arange(size))]
            of_leaf[size + self.leaves] = of_leaf[:size]
        for end, nics, direction in ((src, self.nics[0], 0), (dst, self.nics[1], 1)):
            is_rank = end < size
            columns.append(np.where(is_rank, nics.first + self.nic_of(np.minimum(end, size - 1)), -1))
            latency += np.where(is_rank, (self.topology.latency - self.topology.overhead) / 2, 0.0)
            if self.links:
                kinds, _, lanes = self.links[0]
                climbs = (end >= size) & (end < above) & ((src if direction else dst) >= above)
                leaf = of_leaf[np.minimum(end, above - 1)]
                columns.append(np.where(climbs, kinds[direction].first + leaf * lanes, -1))
        return np.stack(columns, axis=1), latency

    def exchange(self, src: ArrayLike, dst: ArrayLike, nbytes: ArrayLike) -> Exchange:
        """Combine messages that start and end together, as in an all-to-all, into one simulator task."""
        uses, latency = self.route(src, dst)
        amounts = np.broadcast_to(np.asarray(nbytes, float)[:, np.newaxis], uses.shape)
        load = np.bincount(uses[uses >= 0], amounts[uses >= 0], len(self.rates))
        return self.combined(load, float(latency.max(initial=0.0)))

    def combined(self, load: NDArray, latency: float) -> Exchange:
        """Return the simulator task that puts `load` bytes on each resource, after `latency` seconds."""
        used = np.flatnonzero(load)
        with np.errstate(divide="ignore"):  # a failed link is reported when the task never ends
            most = float(load[used][(load[used] / self.rates[used]).argmax()]) if len(used) else 0.0
        return Exchange(most, used, load[used] / most, latency)


def _flow_hash(src: Ints, dst: Ints, seed: int) -> Ints:
    """Hash a pair of ranks, as an ECMP switch hashes addresses and ports."""
    word = src.astype(np.uint64) * np.uint64(0x9E3779B97F4A7C15) + dst.astype(np.uint64) + np.uint64(seed)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        word = (word ^ (word >> np.uint64(shift))) * np.uint64(factor)
    return (word >> np.uint64(33)).astype(np.int64)
