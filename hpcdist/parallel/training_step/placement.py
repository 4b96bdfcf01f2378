"""The placement of a training step's ranks on GPUs, and the traffic of the collectives between them."""

from __future__ import annotations

import numpy as np

from hpcdist.parallel.training_step.config import StepConfig
from hpcdist.schedule.ir import Ints
from hpcdist.simulate.network import Exchange, Network
from hpcdist.simulate.topology import Topology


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
    (out, latency), (back, _) = network.way(src, peer, far), network.way(peer, src, far)
    uses = np.concatenate([out[:, ::2], back[:, 1::2]], axis=1)
    each = np.broadcast_to((crowding * share * remote)[:, np.newaxis], uses.shape)
    load += np.bincount(uses[uses >= 0], each[uses >= 0], len(load))
    hop = remote * (latency + topology.overhead) + (1 - remote) * topology.inside_latency
    return network.combined(load, topology.call + (count - 1) * float(hop.max()))
