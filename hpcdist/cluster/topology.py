"""A virtual cluster as a topology, for the simulator."""

from __future__ import annotations

from hpcdist.cluster.plan import BUCKET, Network
from hpcdist.simulate.cost import Model
from hpcdist.simulate.topology import Tier, Topology, fitted


def topology_of(network: Network, model: Model | None = None) -> Topology:
    """Hosts whose links have their rates, in racks whose links are shared.

    Args:
        network: The cluster's.
        model: Prices that were fitted on its hosts; without them a message has no latency.
    """
    hosts = tuple(host.name for host in network.hosts)
    racks = tuple(host.rack - 1 for host in network.hosts)
    tiers = (Tier(racks, (network.rack_rate or 0) / 8),) if network.racks > 1 else ()
    nic = max(host.rate for host in network.hosts) / 8
    plain = Topology(hosts, nic=nic, latency=0.0, tiers=tiers, burst=BUCKET, window=network.window)
    return plain if model is None else fitted(plain, model)
