"""Convert the network of a virtual cluster to a simulator topology."""

from __future__ import annotations

from hpcdist.simulate.topology import Tier, Topology
from hpcdist.tools.cluster.plan import BUCKET, GAP, MTU, Network

ETHERNET, TCP_IP = 14, 52  # header bytes per frame: Ethernet adds to the MTU, TCP/IP counts toward it
PAYLOAD = (MTU - TCP_IP) / (MTU + ETHERNET) / 8  # payload bytes per bit on the wire
EAGER = 60 << 10  # Open MPI's eager limit over TCP, in bytes; see `quirks.eager_limit`


def topology_of(network: Network) -> Topology:
    """Describe a virtual cluster's `network` as a topology for hpcdist's simulator.

    Every host gets the rate of the fastest link (see `slow_links` for the others), and the hosts of a rack share its
    uplink. Rate and latency are the real ones, after any slowdown. A latency of zero is to be filled in from a measured
    cost model.
    """
    hosts = tuple(host.name for host in network.hosts)
    racks = tuple(host.rack - 1 for host in network.hosts)
    tiers = (Tier(racks, (network.rack_rate or 0) * PAYLOAD),) if network.racks > 1 else ()
    nic = max(host.rate for host in network.hosts) * PAYLOAD / network.slowdown
    latency = (1 + GAP) * network.latency * network.slowdown
    burst = 0 if latency else BUCKET
    return Topology(hosts, nic=nic, latency=latency, tiers=tiers, eager=EAGER, burst=burst, window=network.window)


def slow_links(network: Network) -> list[tuple[int, float]]:
    """Return (host index, fraction of the fastest link's rate) for each host with a slower link."""
    fastest = max(host.rate for host in network.hosts)
    return [(number, host.rate / fastest) for number, host in enumerate(network.hosts) if host.rate < fastest]
