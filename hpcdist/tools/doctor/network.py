"""Network checks: the transport in use, latency and bandwidth within and between hosts, and slow hosts and links.

Each link is measured by ping-pong between two ranks. Small jobs measure all host pairs; large jobs measure a sample.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import median

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.mpi.network import UNKNOWN, Network, Observation
from hpcdist.tools.doctor.finding import OK, SKIP, WARN, Finding, listing
from hpcdist.tools.doctor.job import Job
from hpcdist.util.sizes import plural

SMALL = 8  # bytes
FIRST, LARGEST = 1 << 18, 1 << 24  # smallest and largest message size in bytes for the bandwidth test
BATCH, BATCHES = 10, 20  # round trips per latency batch, and the maximum number of batches
TRIPS = 3  # the most timed round trips of the largest message
LONG = 0.15  # seconds; budget for the latency test, and the round-trip time at which messages stop growing


@dataclass(frozen=True)
class Link:
    """Measured speed between two ranks: one-way latency of an 8-byte message in seconds, and bandwidth in bytes/s."""

    latency: float
    bandwidth: float

    def __str__(self) -> str:
        return f"{format_time(self.latency)}, {format_rate(self.bandwidth)}"


def measure(job: Job, peer: int | None) -> Link | None:
    """Measure latency and bandwidth to rank `peer` by ping-pong. `peer` must call this function at the same time.

    Returns the result on the lower of the two ranks, and None on the higher rank or if `peer` is None.
    """
    if peer is None:
        return None
    link = Link(_latency(job.comm, peer), _bandwidth(job.comm, peer))
    return link if job.rank < peer else None


def _latency(comm: MPI.Intracomm, peer: int) -> float:
    """Return the median one-way latency in seconds, after a warm-up that establishes the connection."""
    message = np.ones(SMALL, np.uint8)
    _exchange(comm, peer, message, 2)
    batches = [_exchange(comm, peer, message, BATCH)]
    while len(batches) < BATCHES and sum(batches) < LONG:
        batches.append(_exchange(comm, peer, message, BATCH))
    return median(batches) / (2 * BATCH)


def _bandwidth(comm: MPI.Intracomm, peer: int) -> float:
    """Return the best bandwidth to `peer` in bytes/s, for a message of 16 MiB or a round trip of 0.15 s.

    The trips that find the size do not count: RDMA registers memory when it is first sent.
    """
    buffer = np.ones(LARGEST, np.uint8)
    message = buffer[:FIRST]
    while _exchange(comm, peer, message, 1) < LONG and message.size < LARGEST:
        message = buffer[: 2 * message.size]
    trips = [_exchange(comm, peer, message, 1)]
    while len(trips) < TRIPS and sum(trips) < LONG:
        trips.append(_exchange(comm, peer, message, 1))
    return 2 * message.size / min(trips)


def _exchange(comm: MPI.Intracomm, peer: int, message: NDArray[np.uint8], turns: int) -> float:
    """Return the seconds for `turns` round trips of `message` with rank `peer`.

    Both ranks return the lower rank's measurement, so that they agree on when to stop measuring.
    """
    leads = comm.rank < peer
    seconds = np.zeros(1)  # not a Python object, because MPI_Mprobe can fail over libfabric
    comm.Sendrecv_replace(seconds, peer, source=peer)  # synchronize before timing
    start = time.perf_counter()
    for _ in range(turns):
        if leads:
            comm.Send(message, peer)
        comm.Recv(message, peer)
        if not leads:
            comm.Send(message, peer)
    own = time.perf_counter() - start
    seconds[0] = own
    comm.Sendrecv_replace(seconds, peer, source=peer)
    return own if leads else float(seconds[0])


def format_time(seconds: float) -> str:
    """Format a duration in seconds as microseconds or milliseconds."""
    return f"{seconds * 1e6:.3g} us" if seconds < 1e-3 else f"{seconds * 1e3:.3g} ms"


def format_rate(bandwidth: float) -> str:
    """Format a bandwidth in bytes per second as decimal MB/s or GB/s."""
    return f"{bandwidth / 1e9:.3g} GB/s" if bandwidth >= 1e9 else f"{bandwidth / 1e6:.3g} MB/s"


ALL_PAIRS = 16  # largest number of hosts for which every pair is measured

Round = tuple[tuple[int, int], ...]


def tournament(count: int) -> list[Round]:
    """Schedule all pairs of `count` hosts into rounds of disjoint pairs (round-robin circle method).

    An even count needs count - 1 rounds. An odd count needs `count` rounds, with one host idle in each.
    """
    hosts: list[int | None] = [*range(count), *([None] if count % 2 else [])]
    rounds = []
    for _ in range(len(hosts) - 1):
        half = len(hosts) // 2
        pairs = zip(hosts[:half], reversed(hosts[half:]), strict=True)
        rounds.append(tuple((min(a, b), max(a, b)) for a, b in pairs if a is not None and b is not None))
        hosts = [hosts[0], hosts[-1], *hosts[1:-1]]
    return rounds


def sample(count: int, rounds: int, seed: int = 0) -> list[Round]:
    """Choose which of `count` hosts to measure against each other when there are too many to measure all pairs.

    Returns `rounds` rounds of disjoint host pairs: first all ring neighbors, then random pairings.

    The ring takes two rounds, or three if `count` is odd. The random pairings exercise links between switches.
    """
    ring = [*pairwise(range(count)), (0, count - 1)]  # the lower host of a pair has the result
    even, odd = ring[0 : count - count % 2 : 2], ring[1 : count - count % 2 : 2]
    first = [tuple(each) for each in (even, odd, ring[count - 1 :] if count % 2 else ()) if each]
    draw = random.Random(seed)  # the same on all ranks
    return [*first, *(_pairing(count, draw) for _ in range(rounds - len(first)))]


def _pairing(count: int, draw: random.Random) -> Round:
    order = draw.sample(range(count), count)
    return tuple((min(a, b), max(a, b)) for a, b in zip(order[::2], order[1::2], strict=False))


def plan(count: int) -> tuple[list[Round], str]:
    """Choose the host pairs whose links to measure, grouped into rounds that each use a host at most once.

    Also returns a phrase for the report that tells whether all pairs of the `count` hosts are covered.
    """
    if count <= ALL_PAIRS:
        return tournament(count), "all pairs"
    return sample(count, ALL_PAIRS - 1), f"a ring and random pairs, because there are more than {ALL_PAIRS} hosts"


def partner(pairs: Sequence[tuple[int, int]], player: int) -> int | None:
    """Return the host that `pairs` matches with host number `player`, or None if `player` is in no pair."""
    return next((b if a == player else a for a, b in pairs if player in (a, b)), None)


SPARE = 2.0  # a new round starts only if this many seconds of the time budget remain

Links = dict[tuple[str, str], Link]


def check(seconds: float, job: Job) -> list[Finding]:
    """Measure links within and between hosts, with a time budget of `seconds`. Collective over `job.comm`."""
    give_up = time.monotonic() + seconds
    return [*_inside(job), *_between(job, give_up)]


def _inside(job: Job) -> list[Finding]:
    """Measure the link between the first two ranks of each host, on all hosts concurrently."""
    answers = job.ask("exchange messages within the host", lambda: measure(job, _neighbour(job)))
    found = {name: link for name, link in job.by_host(answers).items() if link}
    return [judge_inside(found)]


def _neighbour(job: Job) -> int | None:
    """Return this rank's peer for the intra-host measurement, or None if this rank does not take part."""
    ranks = job.nodes[job.node[job.rank]][:2]
    return next((rank for rank in ranks if rank != job.rank), None) if job.rank in ranks and len(ranks) == 2 else None


def _between(job: Job, give_up: float) -> list[Finding]:
    """Measure links between pairs of hosts, using one rank per host.

    Stops early when the deadline `give_up`, a `time.monotonic` value, is near.
    """
    hosts = len(job.names)
    if hosts == 1:
        return [Finding(SKIP, "between hosts", "one host only")]
    network = job.ask("probe the network", lambda: Observation(job.comm).network)[0]
    rounds, description = plan(hosts)
    links: Links = {}
    for done, pairs in enumerate(rounds):
        if done and not job.ask_rank_0("check the time budget", lambda: time.monotonic() + SPARE < give_up):
            description += f"; only {done} of {len(rounds)} rounds fit in the time budget (--network-seconds)"
            break
        links |= _round(job, pairs)
    return [judge_network(network), *judge_between(links, description)]


def _round(job: Job, pairs: Sequence[tuple[int, int]]) -> Links:
    other = partner(pairs, job.node[job.rank]) if job.is_head else None
    peer = None if other is None else job.heads[other]
    who = listing((f"{job.names[a]}-{job.names[b]}" for a, b in pairs), 8)
    answers = job.ask(f"exchange messages between hosts: {who}", lambda: measure(job, peer))
    by_host = [answers[head] for head in job.heads]
    return {(job.names[a], job.names[b]): link for a, b in pairs if (link := by_host[a])}


# --- Evaluation ---


def judge_network(network: Network) -> Finding:
    """Report the transport and the ports that MPI uses between hosts, and warn about idle RDMA ports."""
    name = "network in use"
    if network.idle_ports:
        why = "TCP has several times the latency of RDMA, and its copies through the kernel limit the bandwidth"
        return Finding(WARN, name, f"{network}. {network.problem}", why, network.remedy)
    return Finding(SKIP if network.transport == UNKNOWN else OK, name, str(network))


def judge_inside(links: Mapping[str, Link]) -> Finding:
    """Report intra-host link speeds, and warn about hosts with less than half of the median bandwidth."""
    name = "inside hosts"
    if not links:
        return Finding(SKIP, name, "no host has two ranks")
    usual = median(link.bandwidth for link in links.values())
    slow = [f"{host} ({link})" for host, link in links.items() if link.bandwidth < usual / 2]
    text = _text(links.values())
    if slow:
        return Finding(
            WARN,
            name,
            f"{text}; below half of the median bandwidth: {listing(slow)}",
            "the slowest host limits the speed of every collective",
            "check the host for other jobs, a full /dev/shm, CPU throttling (dmesg) or wrong core binding, or avoid it "
            "with --exclude",
        )
    return Finding(OK, name, f"{text}{f' on {len(links)} hosts' if len(links) > 1 else ''}")


def judge_between(links: Links, description: str) -> list[Finding]:
    """Report inter-host link speeds, and warn about hosts and links with less than half of the median bandwidth.

    `description` describes which pairs were measured.
    """
    slow_host_names = slow_hosts(links)
    healthy = {pair: link for pair, link in links.items() if not slow_host_names & set(pair)}
    usual = median(link.bandwidth for link in (healthy or links).values())
    slow = {pair: link for pair, link in healthy.items() if link.bandwidth < usual / 2}
    text = f"{_text((healthy or links).values())}; {plural(len(links), 'link')} measured: {description}"
    found = [_slow_host(host, _links_of(links, host), usual) for host in sorted(slow_host_names)]
    if slow:
        found.append(_slow_pairs(slow, usual))
    return [Finding(OK, "between hosts", text), *found]


def slow_hosts(links: Links) -> set[str]:
    """Return the hosts that are slow on all their links.

    A host is rated by the bandwidth of its fastest link, and is slow if that is below half of the median rating.
    """
    best = {host: max(link.bandwidth for link in _links_of(links, host).values()) for pair in links for host in pair}
    usual = median(best.values())
    return {host for host, bandwidth in best.items() if bandwidth < usual / 2}


def _links_of(links: Links, host: str) -> Links:
    return {pair: link for pair, link in links.items() if host in pair}


def _slow_host(host: str, links: Links, usual: float) -> Finding:
    """Return the warning for a host on which every link is slow, which points to its NIC or cable."""
    rates = sorted(link.bandwidth for link in links.values())
    return Finding(
        WARN,
        "slow host",
        f"{host}: {format_rate(rates[0])} to {format_rate(rates[-1])} on all of its {plural(len(rates), 'link')}, "
        f"others have {format_rate(usual)}",
        "every collective operation waits for its slowest rank, so this host slows down the whole job",
        f"exclude the host (--exclude={host}) and check its cable, NIC and negotiated link rate (ethtool, ibstat)",
    )


def _slow_pairs(slow: Links, usual: float) -> Finding:
    worst = sorted(slow, key=lambda pair: slow[pair].bandwidth)
    return Finding(
        WARN,
        "slow links",
        listing(f"{a}-{b} ({slow[a, b]})" for a, b in worst) + f", others have {format_rate(usual)}",
        "these hosts have fast links to other hosts, so the bottleneck is between them: a switch or a shared rack "
        "uplink. It slows down every ring or tree that crosses it",
        "request hosts on one switch (--switches=1), or use the hierarchical algorithm; run hpcdist doctor again to "
        "rule out temporary congestion",
    )


def _text(links: Iterable[Link]) -> str:
    """Format the median and the worst latency and bandwidth of the links."""
    known = list(links)
    middle = Link(median(link.latency for link in known), median(link.bandwidth for link in known))
    if len(known) == 1:
        return str(middle)
    worst = Link(max(link.latency for link in known), min(link.bandwidth for link in known))
    return f"{middle} (median), {worst} (worst)"
