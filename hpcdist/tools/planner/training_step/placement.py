"""The placement of a training step's ranks on GPUs, and the traffic of the collectives between them."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.schedule.ir import Ints
from hpcdist.simulate.network import Exchange, Network
from hpcdist.simulate.topology import Topology
from hpcdist.tools.planner.training_step.config import StepConfig


def slots(step: StepConfig, topology: Topology, ranks: Ints) -> Ints:
    """Return the GPU of each of `ranks`.

    With `step.align`, no expert-parallel group straddles more NVLink domains than it must, and the remaining
    GPUs of a domain stay idle. This applies to domains of several hosts.
    """
    group, domain = step.split.group, topology.domain_ranks
    if not step.align or step.split.sharers == 1 or topology.domain == 1:
        return ranks
    used = domain // group * group or group
    block, within = np.divmod(ranks, used)
    return block * -(-used // domain) * domain + within


def slots_needed(step: StepConfig, topology: Topology, replicas: int) -> int:
    """Return the number of GPUs, idle ones included, that the first `replicas` data-parallel replicas occupy."""
    return int(slots(step, topology, np.array(replicas * step.split.replica - 1))) + 1


def grid_of(step: StepConfig, topology: Topology) -> Ints:
    """Return the GPU of every rank, indexed by replica, pipeline rank, expert- and tensor-parallel index."""
    split = step.split
    return slots(step, topology, np.arange(split.size)).reshape(split.copies, split.ranks, -1, split.tensor)


def nic_crowding(step: StepConfig, topology: Topology, replicas: int) -> float:
    """Return the number of GPUs on a NIC for each one that is simulated, if `replicas` replicas are."""
    return max(1.0, topology.ranks / topology.nics / (replicas * step.split.replica))


def ring_lap(network: Network, members: Ints, simulated: Ints, crowding: float = 1.0) -> Exchange | None:
    """Return the traffic of concurrent reduce-scatters or all-gathers of one byte, over multi-channel rings.

    A group with k members in an NVLink domain runs k rings, each of which leaves the domain through another member.
    Every member receives as much as it sends, so the GPUs that are not simulated need not be in the network.

    Args:
        network: The network.
        members: The GPUs of each group, one row per group, in ascending order.
        simulated: The GPUs whose traffic is returned.
        crowding: Number of GPUs on a NIC for each one that is simulated. The others load it just as much.

    Returns:
        The traffic, or None if the groups have one member each.
    """
    topology, count = network.topology, members.shape[1]
    if count == 1:
        return None
    domains = members // topology.domain_ranks
    keys = domains + (domains.max() + 1) * np.arange(len(members))[:, np.newaxis]
    _, inverse, in_domain = np.unique(keys, return_inverse=True, return_counts=True)
    row, column = np.nonzero(np.isin(members, simulated))
    src, near = members[row, column], in_domain[inverse].reshape(members.shape)[row, column]
    remote, share = np.where(near < count, 1 / near, 0.0), (count - 1) / count
    load = np.zeros(len(network.rates))
    for links in network.inside:
        load[links.first + src] = share * (1 - remote)
    peer = members[row, (column + near) % count]
    far = peer >= topology.size
    peer = np.where(far, src, peer)
    (out, latency), (back, _) = network.route(src, peer, far), network.route(peer, src, far)
    uses = np.concatenate([out[:, ::2], back[:, 1::2]], axis=1)
    each = np.broadcast_to((crowding * share * remote)[:, np.newaxis], uses.shape)
    load += np.bincount(uses[uses >= 0], each[uses >= 0], len(load))
    hop = remote * (latency + topology.overhead) + (1 - remote) * topology.inside_latency
    return network.combined(load, topology.call + (count - 1) * float(hop.max()))


class RankGroups:
    """The GPUs of one pipeline rank of one replica, and their collectives.

    Each collective is a `ring_lap`. Those for parameters are pairs: for dense parameters, which all expert-parallel
    ranks hold too, and for experts.
    """

    def __init__(self, step: StepConfig, network: Network, grid: Ints, copy: int, number: int, crowding: float) -> None:
        split = step.split
        self.gpus = grid[copy, number].ravel()
        first = copy - copy % split.shards
        shards, replicas = grid[first : first + split.shards, number], grid[copy % split.shards :: split.shards, number]
        dense, experts = (lambda part: part.reshape(-1, split.tensor).T), (lambda part: part.reshape(len(part), -1).T)

        def lap(members: Ints) -> Exchange | None:
            return ring_lap(network, members, self.gpus, crowding)

        self.tensor = lap(grid[copy, number])
        sharded = split.shards > 1
        self.sharding = (lap(dense(shards)), lap(experts(shards))) if sharded else (None, None)
        self.replicating = lap(experts(replicas) if sharded else dense(replicas)), lap(experts(replicas))


class Routing(NamedTuple):
    """The token traffic of one mixture-of-experts layer within an expert-parallel group."""

    tokens: NDArray  # per rank of the group, the number of (token, expert) pairs that it computes
    src: Ints  # sender of each message, as an index within the group
    dst: Ints
    copies: NDArray  # number of tokens in each message


def expert_routing(step: StepConfig, topology: Topology, random: np.random.Generator) -> Routing:
    """Return the token traffic of one mixture-of-experts layer, with the popularity of each expert drawn at random.

    Tokens are sent in two hops. A token is first sent once to each host that has one of its experts, to the rank
    with the same local rank as the sender. That rank forwards it within the host to the ranks that hold those
    experts.
    """
    model, group, tokens = step.model, np.arange(step.split.sharers), step.micro_batch_tokens
    near = max(1, topology.domain_ranks // step.split.tensor)
    popularity = np.exp(step.skew * random.standard_normal(model.experts))
    by_rank = (popularity / popularity.sum()).reshape(len(group), -1).sum(axis=1)
    host, place = np.divmod(group, near)
    by_host = np.bincount(host, by_rank)
    to_host: NDArray = 1 - (1 - by_host) ** model.active  # fraction of tokens routed to each host
    if model.hosts:
        to_host = to_host * min(1.0, model.hosts / float(to_host.sum()))
    to_rank = np.minimum(1 - (1 - by_rank) ** model.active, to_host[host])
    src, dst = (each.ravel() for each in np.meshgrid(group, group, indexing="ij"))
    apart = host[src] != host[dst]
    shares = np.where(apart, (place[src] == place[dst]) * to_host[host[dst]], len(by_host) * to_rank[dst])
    there = (shares > 0) & (src != dst)
    computed = np.repeat(by_rank * model.active * tokens * len(group), tp := step.split.tensor)
    # Each tensor-parallel rank sends its part of the tokens to the ranks with the same tensor-parallel index.
    src, dst = ((each[there, np.newaxis] * tp + np.arange(tp)).ravel() for each in (src, dst))
    return Routing(computed, src, dst, np.repeat(shares[there] * tokens / tp, tp))
