"""Predict NCCL's time for a collective: simulate each algorithm and protocol that it can use, and take the fastest.

Constants marked "NCCL" are the defaults of NCCL 2.22 to 2.30 (src/graph/tuning.cc, src/enqueue.cc and src/init.cc).
Those marked "fitted" come from the published curves on the accuracy page. All of them apply to every machine.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from hpcdist.algorithms import multi_channel, pairwise
from hpcdist.algorithms.in_network import nvls
from hpcdist.algorithms.multi_channel import Channels
from hpcdist.schedule.ir import Contract, Rows, Schedule, Step
from hpcdist.simulate.gpus import GPUS
from hpcdist.simulate.network import Network
from hpcdist.simulate.step_costs import Floats, Prediction, StepCosts, step_costs
from hpcdist.simulate.topology import Topology

KIB = 1 << 10
US = 1e-6


class Protocol(NamedTuple):
    """One of NCCL's ways to synchronize a sender and a receiver. Times are in seconds, and sizes in bytes.

    Attributes:
        name: The name, as in NCCL_PROTO.
        call: Fixed cost of a call (NCCL).
        ring_hop: Software latency of one hop of a ring, over NVLink and over the network (NCCL).
        tree_hop: The same for a tree (NCCL).
        payload: Fraction of a link's rate that carries data instead of flags (NCCL; LL's 0.5 is lowered to its
            measured limit on Hopper).
        per_channel: Size of the buffer that justifies one more channel (NCCL).
        ring_chunk: Largest message of one channel of a ring (NCCL).
        tree_chunk: The same for a tree (NCCL).
        gap: Time that a GPU's proxy thread spends per network message, as a multiple of the latency (fitted).
    """

    name: str
    call: float
    ring_hop: tuple[float, float]
    tree_hop: tuple[float, float]
    payload: float
    per_channel: int
    ring_chunk: int
    tree_chunk: int
    gap: float


LL = Protocol("LL", 6.6 * US, (0.6 * US, 2.7 * US), (0.6 * US, 5 * US), 0.4, 4 * KIB, 32 * KIB, 32 * KIB, 1.5)
LL128 = Protocol("LL128", 14 * US, (1.9 * US, 4 * US), (1.25 * US, 8.5 * US), 0.94, 5 * KIB, 562 * KIB, 128 * KIB, 1.5)
SIMPLE = Protocol("Simple", 8.4 * US, (3.4 * US, 14 * US), (4 * US, 14 * US), 1.0, 32 * KIB, 2048 * KIB, 512 * KIB, 2.0)
PROTOCOLS = {protocol.name.lower(): protocol for protocol in (LL, LL128, SIMPLE)}
ALGORITHMS = RING, TREE, NVLS = "ring", "tree", "nvls"
COLLECTIVES = ("allreduce", "reduce_scatter", "allgather", "alltoall", "bcast", "reduce", "sendrecv")
EXCHANGE = "send and receive"
PEER_CHANNELS = "channels per peer"

SLICES = 4  # slices of a chunk that can be in flight, so that most of a transfer overlaps the proxy's work (NCCL)
NVLINK_CHANNELS = 32  # channels within one NVLink domain (NCCL)
NETWORK_CHANNELS, CHANNELS_PER_NIC = 16, 4  # limits on the channels between domains (NCCL has 2 to 4 per NIC)
NVLS_CALL, NVLS_CHUNK, NVLS_CHANNELS, NVLS_HEADS = 25 * US, 128 * KIB, 16, 32  # NCCL
P2P_CHUNK = 512 * KIB  # largest message of one channel of a send and receive over NVLink (NCCL)
NVLINK_RATE = 100e9  # B/s; a slower fabric within hosts is taken to be PCIe, on which NCCL does not use LL128
GAP_LATENCY = 5 * US  # the highest latency to which `Protocol.gap` is fitted; any more is taken to be time on the wire
CHANNEL_RATE = 27e9  # B/s that the thread block of one channel can send (fitted; NCCL assumes 20 to 40 GB/s)
TREE_EFFICIENCY = 0.85  # fraction of the links' rate that a tree reaches, whose load is uneven (NCCL: 0.78 to 0.92)
P2P_EFFICIENCY = 0.9  # the same for sends and receives, which change peers all the time (fitted)
OWN_NIC = 0.97  # fraction of the line rate left after packet headers, for a NIC on its GPU's PCIe switch (fitted)
SHARED_NIC = 0.76  # the same where GPUs share NICs that they reach through the CPU (fitted)
SHARED_NIC_P2P = 0.4  # the same for sends and receives, in which also the GPUs far from a NIC use it (fitted)
WITHOUT_SWITCHES = 4  # the most GPUs that a host attaches directly to its CPUs; larger hosts have PCIe switches
PEER_RATE = 16e9  # B/s to one peer on another host, which gets only two channels by default (fitted)


def reaches_nics_through_cpu(host: Topology) -> bool:
    """Return whether the NICs of a host are not on the PCIe switches of its GPUs."""
    return host.through_cpu or host.nics < host.ranks <= WITHOUT_SWITCHES


@dataclass(frozen=True)
class Forced:
    """Restrictions of NCCL's choice, like NCCL_ALGO, NCCL_PROTO and NCCL_MIN_NCHANNELS. The default is none."""

    algorithms: tuple[str, ...] = ()
    protocol: str = ""
    channels: int = 0


class Nccl:
    """NCCL on the first `size` ranks of a network. An instance keeps the routed schedules for further sizes.

    `shares_nics` says whether the GPUs reach the NICs through the CPU. Default: `reaches_nics_through_cpu`.

    Raises:
        ValueError: If `forced` names an unknown algorithm.
    """

    name = "nccl"
    collectives = COLLECTIVES

    def __init__(self, network: Network, size: int, forced: Forced = Forced(), shares_nics: bool | None = None) -> None:
        if unknown := [name for name in forced.algorithms if name not in ALGORITHMS]:
            raise ValueError(f"NCCL has no algorithm {unknown[0]!r}; choose from {', '.join(ALGORITHMS)}")
        self.network = network
        self.size = size
        self.forced = forced
        topology = self.topology = network.topology
        self.domains = np.arange(size) // topology.domain_ranks
        self.local = min(size, topology.domain_ranks)
        self.one_domain = self.local == size
        self.shares_nics = not self.one_domain and (
            reaches_nics_through_cpu(topology) if shares_nics is None else shares_nics
        )
        self.nics = min(self.local, topology.nics * topology.domain)
        between = min(NETWORK_CHANNELS, CHANNELS_PER_NIC * self.nics)
        self.channels = forced.channels or (NVLINK_CHANNELS if self.one_domain else between)
        self.gap_unit = min(topology.latency, GAP_LATENCY)
        self._costs: dict[tuple[Callable, int], StepCosts] = {}

    def predictions(self, collective: str, nbytes: float) -> list[Prediction]:
        """Return the prediction for each way in which NCCL can run a collective, fastest first.

        Args:
            collective: One of `COLLECTIVES`.
            nbytes: Size of the whole buffer on one rank, as in the first column of nccl-tests.

        Raises:
            ValueError: If NCCL cannot run the collective here with the forced settings.
            ScheduleError: If a link has failed.
        """
        if not (ranked := sorted(self._candidates(collective, nbytes), key=lambda prediction: prediction.seconds)):
            raise ValueError(
                f"NCCL cannot run {collective} with this --algorithm and --protocol here: tree and nvls are "
                "all-reduces, and nvls needs the protocol simple and a topology with NVLink SHARP"
            )
        return ranked

    def _candidates(self, collective: str, nbytes: float) -> Iterator[Prediction]:
        algorithms = self.forced.algorithms or ALGORITHMS
        protocols = self._protocols()
        if collective in ("alltoall", "sendrecv"):
            if self.forced.algorithms:
                raise ValueError(f"NCCL runs {collective} as sends and receives; remove --algorithm")
            yield self._exchange(_all_pairs if collective == "alltoall" else _shift, nbytes)
            return
        for protocol in protocols:
            if RING in algorithms and collective in _RINGS:
                yield self._ring(_RINGS[collective], nbytes, protocol)
            if RING in algorithms and collective in _CHAINS:
                yield self._pipeline("Ring", _CHAINS[collective], nbytes, protocol, protocol.ring_hop, 1.0)
            if TREE in algorithms and collective == "allreduce":
                yield self._pipeline("Tree", _tree, nbytes, protocol, protocol.tree_hop, TREE_EFFICIENCY)
        has_nvls = self.topology.sharp and self.local > 2 and (self.one_domain or self.local <= NVLS_HEADS)
        if NVLS in algorithms and collective == "allreduce" and has_nvls and SIMPLE in protocols:
            yield self._nvls(nbytes)

    def _protocols(self) -> list[Protocol]:
        if self.forced.protocol:
            return [PROTOCOLS[self.forced.protocol]]
        # LL128 relies on 128-byte stores arriving whole, which only NVLink and a NIC on the GPU's switch guarantee.
        return [LL, SIMPLE] if self.shares_nics or self.topology.inside < NVLINK_RATE else [LL, LL128, SIMPLE]

    def _costs_of(self, build: Callable[[Channels], Schedule], paths: int, nic: float | None = None) -> StepCosts:
        """Return the step costs of the schedule that `build` makes from `paths` distinct channels."""
        if (build, paths) not in self._costs:
            rates = self._rates(nic or (SHARED_NIC if self.shares_nics else OWN_NIC))
            ranks = np.arange(self.size)
            ranks = np.concatenate([ranks, self.network.nvswitches_of(ranks)])
            schedule = build(Channels(self.size, self.domains, paths))
            self._costs[build, paths] = step_costs(schedule, self.network, rates, ranks)
        return self._costs[build, paths]

    def _rates(self, nic: float) -> Floats:
        """Return the rate at which NCCL can use each resource, if it reaches the fraction `nic` of a NIC's rate."""
        network = self.network
        topology = self.topology
        # The network routes a rank through one NIC, which here stands for all NICs that the rank's PCIe link can fill.
        pcie = GPUS[topology.gpu].pcie / OWN_NIC if topology.gpu else math.inf
        bundle = max(1.0, min(topology.nics / topology.ranks, pcie / topology.nic))
        rails = network.links[0][0] if topology.rails and network.links else []
        peers = min(self.size, topology.ranks) - 1
        linked = peers / (topology.board - 1) if 0 < peers < topology.board - 1 else 1.0
        rates = network.rates.copy()
        for kinds, factor in ((network.nics, nic * bundle), (rails, bundle), (network.inside, linked)):
            for kind in kinds:
                rates[kind.first : kind.first + kind.count] *= factor
        return rates

    def _channels(self, nbytes: float, per_channel: float) -> tuple[int, int]:
        """Return the number of channels for a buffer, and how many distinct paths they take."""
        channels = self.forced.channels or int(min(self.channels, max(1, nbytes // per_channel)))
        return channels, 1 if self.one_domain else min(channels, self.nics)

    def _steps(self, costs: StepCosts, hop: tuple[float, float], gap: float, transfer: Floats) -> float:
        """Return the time of all steps, each of which is bound by its latency and transfer or by the proxy thread."""
        latency = hop[0] * (1 - costs.crossing) + hop[1] * costs.crossing + costs.latency
        proxy = gap * self.gap_unit * costs.remote
        return float(costs.count @ np.maximum(latency + transfer, proxy + transfer / SLICES))

    def _ring(self, build: Callable[[Channels], Schedule], nbytes: float, protocol: Protocol) -> Prediction:
        channels, paths = self._channels(nbytes, protocol.per_channel * (self.size if protocol is LL else 1))
        costs = self._costs_of(build, paths)
        wire = nbytes / protocol.payload
        messages = channels / paths * math.ceil(nbytes / (self.size * channels * protocol.ring_chunk))
        transfer = wire * np.maximum(costs.per_byte, costs.sent / (channels * CHANNEL_RATE))
        steps = self._steps(costs, protocol.ring_hop, protocol.gap * messages, transfer)
        return _prediction(_name("Ring", protocol, channels), protocol.call, steps, costs, wire, channels)

    def _pipeline(
        self,
        name: str,
        build: Callable[[Channels], Schedule],
        nbytes: float,
        protocol: Protocol,
        hop: tuple[float, float],
        efficiency: float,
    ) -> Prediction:
        """Predict a tree or a chain: the first piece passes all steps, and the others follow at the bottleneck rate."""
        channels, paths = self._channels(nbytes, protocol.per_channel)
        costs = self._costs_of(build, paths)
        gap = protocol.gap * channels / paths
        pieces = max(1.0, nbytes / (channels * protocol.tree_chunk))
        wire = nbytes / protocol.payload / pieces
        per_channel = 1 / (channels * CHANNEL_RATE)
        # A tree channel carries a chunk in only one of its two trees, so it sends half of the schedule's messages.
        gap /= 2 if build is _tree else 1
        # While the pipeline fills, a link carries only some of the channels.
        first = self._steps(costs, hop, gap, wire * np.maximum(costs.per_byte, per_channel))
        links = wire * costs.total_per_byte / efficiency
        interval = max(links, wire * costs.total_sent * per_channel, gap * self.gap_unit * costs.total_remote)
        steps = first + (pieces - 1) * interval
        return _prediction(_name(name, protocol, channels), protocol.call, steps, costs, wire * pieces, channels)

    def _nvls(self, nbytes: float) -> Prediction:
        heads = min(NVLS_HEADS, self.local if self.one_domain else min(self.nics, int(np.bincount(self.domains).min())))
        costs = self._costs_of(nvls, heads)
        pieces = max(1.0, nbytes / (NVLS_CHANNELS * self.local * NVLS_CHUNK))
        first = self._steps(costs, (0.0, SIMPLE.tree_hop[1]), SIMPLE.gap, nbytes / pieces * costs.per_byte)
        efficiency = TREE_EFFICIENCY if costs.limit.startswith(("NIC", "link")) else 1.0
        steps = first + (pieces - 1) * nbytes / pieces * costs.total_per_byte / efficiency
        name = "NVLS" if self.one_domain else "NVLS tree"
        return _prediction(f"{name}, Simple", NVLS_CALL, steps, costs, nbytes, math.inf)

    def _exchange(self, build: Callable[[Channels], Schedule], nbytes: float) -> Prediction:
        """Predict a group of sends and receives, which are all in flight together."""
        costs = self._costs_of(build, 1, SHARED_NIC_P2P if self.shares_nics else None)
        wire = nbytes / P2P_EFFICIENCY
        transfer = wire * max(costs.total_per_byte, costs.total_sent / (self.channels * CHANNEL_RATE))
        to_one_peer = nbytes / (self.size if build is _all_pairs else 1)
        in_peers_channels = to_one_peer / PEER_RATE if costs.total_remote and not self.forced.channels else 0.0
        proxy = SIMPLE.gap * self.gap_unit * costs.total_remote
        hop = SIMPLE.ring_hop[1] + costs.latency.max() if costs.total_remote else LL.ring_hop[0]
        # The sender copies the first chunk into a buffer, and the receiver copies the last one out.
        copies = 2 * min(P2P_CHUNK, nbytes / self.channels) / CHANNEL_RATE
        steps = float(hop) + copies + max(transfer, proxy + transfer / SLICES, in_peers_channels)
        if in_peers_channels > transfer:
            return Prediction(EXCHANGE, LL.call, steps - in_peers_channels, in_peers_channels, PEER_CHANNELS, "")
        return _prediction(EXCHANGE, LL.call, steps, costs, wire, self.channels)


def _prediction(name: str, call: float, steps: float, costs: StepCosts, wire: float, channels: float) -> Prediction:
    """Split the time `steps` into the transfer of `wire` bytes over the bottleneck, and the rest."""
    on_links = wire * costs.total_per_byte
    in_channels = wire * costs.total_sent / (channels * CHANNEL_RATE)
    transfer = min(steps, max(on_links, in_channels))
    limit = (costs.limit, costs.most) if on_links >= in_channels else ("channels", "")
    return Prediction(name, call, steps - transfer, transfer, *limit)


def _name(algorithm: str, protocol: Protocol, channels: int) -> str:
    return f"{algorithm}, {protocol.name}, {channels} channel{'s' * (channels > 1)}"


def _tree(channels: Channels) -> Schedule:
    return multi_channel.multi_tree(channels, pieces=1)


def _all_pairs(channels: Channels) -> Schedule:
    return pairwise(channels.size)


def _shift(channels: Channels) -> Schedule:
    """Build the exchange of nccl-tests' sendrecv_perf, in which every rank sends its buffer to the next rank."""
    ranks = np.arange(channels.size)
    after = np.roll(ranks, -1)
    # Each rank's buffer is one chunk here, so that a message has the size of the whole buffer.
    return Schedule("shift", channels.size, 1, [Step.of(Rows.of(ranks, after, 0, reduce=False))], Contract("move"))


_RINGS = {
    "allreduce": multi_channel.multi_ring,
    "reduce_scatter": multi_channel.scatter_reduce,
    "allgather": multi_channel.all_gather,
}
_CHAINS = {"bcast": multi_channel.chain_bcast, "reduce": multi_channel.chain_reduce}
