"""A virtual cluster as a topology, for the simulator."""

from __future__ import annotations

from hpcdist.cluster.plan import BUCKET, MTU, Network
from hpcdist.simulate.topology import Tier, Topology

ETHERNET, TCP_IP = 14, 52  # bytes of headers: around the MTU, and within it
PAYLOAD = (MTU - TCP_IP) / (MTU + ETHERNET) / 8  # bytes of messages for each bit on a link
EAGER = 60 << 10  # bytes that Open MPI sends at once over TCP; see `quirks.eager_limit`


def topology_of(network: Network) -> Topology:
    """Hosts with links like the fastest one's, in racks whose links are shared; `fitted` gives them a latency."""
    hosts = tuple(host.name for host in network.hosts)
    racks = tuple(host.rack - 1 for host in network.hosts)
    tiers = (Tier(racks, (network.rack_rate or 0) * PAYLOAD),) if network.racks > 1 else ()
    nic = max(host.rate for host in network.hosts) * PAYLOAD
    return Topology(hosts, nic=nic, latency=0.0, tiers=tiers, eager=EAGER, burst=BUCKET, window=network.window)


def slow_links(network: Network) -> list[tuple[int, float]]:
    """(number of the host, its share of the fastest one's rate) for each whose link is slower."""
    fastest = max(host.rate for host in network.hosts)
    return [(number, host.rate / fastest) for number, host in enumerate(network.hosts) if host.rate < fastest]
