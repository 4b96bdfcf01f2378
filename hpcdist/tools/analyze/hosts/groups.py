"""Find the groups of hosts that are fast among themselves and slow between each other, such as racks."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Sequence
from itertools import accumulate

from hpcdist.sweep.record import grouped
from hpcdist.tools.analyze.hosts.results import Result


def discover(hosts: Sequence[str], pairs: Sequence[Result]) -> list[list[str]]:
    """Partition `hosts` by the results of pair tests among them, keeping their order.

    An uplink may be slow only while many tests cross it, which misleads clustering. Names usually follow the racks, so
    one cut through the list of hosts is preferred if it fits the results about as well.
    """
    clusters = _clusters(hosts, pairs)
    if len({result.hosts for result in pairs if result.is_bad}) < 2:
        return clusters
    cluster_of = {host: number for number, cluster in enumerate(clusters) for host in cluster}
    crossing = [result for result in pairs if cluster_of[result.hosts[0]] != cluster_of[result.hosts[1]]]
    by_round = grouped(crossing, lambda result: result.round)
    gain = _gain([_counts(results) for results in by_round.values()])
    cut_gain, cut = _best_cut(hosts, pairs)
    is_better = cut_gain >= max(2, gain - (len(clusters) - 1))  # each free-form boundary could explain one outlier
    return [list(hosts[:cut]), list(hosts[cut:])] if is_better else clusters


def _counts(results: Sequence[Result]) -> tuple[int, int]:
    return len(results), sum(result.is_bad for result in results)


def _gain(rounds: Sequence[tuple[int, int]]) -> int:
    """Return how many more results a boundary explains than contradicts, given each round's (crossing tests, bad ones).

    The boundary predicts bad tests in the rounds in which the most tests cross it.
    """
    gain_by_load: Counter[int] = Counter()
    for crossing, bad in rounds:
        good = crossing - bad
        gain_by_load[crossing] += bad - good
    busiest_first = [gain_by_load[load] for load in sorted(gain_by_load, reverse=True)]
    return max(accumulate(busiest_first, initial=0))


def _best_cut(hosts: Sequence[str], pairs: Sequence[Result]) -> tuple[int, int]:
    """Return (gain, number of hosts before the cut) for the best cut that leaves two hosts on each side."""
    index = {host: number for number, host in enumerate(hosts)}
    rounds = []
    for results in grouped(pairs, lambda result: result.round).values():
        counts, bad = [0] * len(hosts), [0] * len(hosts)  # the change from the cut before a host to the one after it
        for result in results:
            for sign, at in zip((1, -1), sorted(index[host] for host in result.hosts), strict=True):
                counts[at] += sign
                bad[at] += sign * result.is_bad
        rounds.append([*zip(accumulate(counts), accumulate(bad), strict=True)])
    gains = ((_gain([each[cut - 1] for each in rounds]), cut) for cut in range(2, len(hosts) - 1))
    return max(gains, default=(0, 0))


def _clusters(hosts: Sequence[str], pairs: Sequence[Result]) -> list[list[str]]:
    """Merge two groups while more of the tests between them are good than bad: greedy correlation clustering."""
    index = {host: number for number, host in enumerate(hosts)}
    members = {number: [number] for number in index.values()}
    votes: dict[int, Counter[int]] = {number: Counter() for number in members}
    for result in pairs:
        a, b = (index[host] for host in result.hosts)
        votes[a][b] = votes[b][a] = votes[a][b] + (-1 if result.is_bad else 1)
    queue = sorted((-vote, a, b) for a in votes for b, vote in votes[a].items() if a < b and vote > 0)
    while queue:
        negated, a, b = heapq.heappop(queue)
        if a not in members or b not in members or votes[a][b] != -negated:
            continue  # an earlier merge has replaced this entry
        members[a] += members.pop(b)
        for other, vote in votes.pop(b).items():
            del votes[other][b]
            if other != a:
                total = votes[a][other] = votes[other][a] = votes[a][other] + vote
                if total > 0:
                    heapq.heappush(queue, (-total, min(a, other), max(a, other)))
    return [[hosts[number] for number in sorted(group)] for group in members.values()]
