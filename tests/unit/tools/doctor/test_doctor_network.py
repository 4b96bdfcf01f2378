"""The doctor's network checks: which pairs are measured, and which hosts and links count as slow."""

from itertools import combinations

import pytest

from hpcdist.tools.doctor import (
    network,
)
from hpcdist.tools.doctor.finding import OK, SKIP, WARN
from hpcdist.tools.doctor.network import Link


@pytest.mark.parametrize("count", range(2, 18))
def test_tournament_has_every_pair_once_and_no_host_twice_per_round(count):
    games = network.tournament(count)
    assert sorted(pair for pairs in games for pair in pairs) == list(combinations(range(count), 2))
    assert all(len(set(sum(pairs, ()))) == 2 * len(pairs) for pairs in games)
    assert len(games) == count - 1 + count % 2


@pytest.mark.parametrize("count", [17, 18, 101])
def test_large_clusters_measure_a_ring_and_random_pairs(count):
    games, words = network.plan(count)
    assert len(games) == 15
    assert "random" in words
    assert all(len(set(sum(pairs, ()))) == 2 * len(pairs) for pairs in games)
    neighbours = {frozenset((i, (i + 1) % count)) for i in range(count)}
    assert neighbours <= {frozenset(pair) for pairs in games for pair in pairs}
    assert all(a < b for pairs in games for a, b in pairs)  # the result is taken from the first host
    assert network.plan(count) == (games, words)  # the same on all ranks


def test_partner_relation_is_symmetric():
    assert [network.partner(((0, 3), (1, 2)), player) for player in range(5)] == [3, 2, 1, 0, None]


def links(hosts, slow=(), rate=1e9):
    """Return all links between `hosts`. Hosts or pairs listed in `slow` get a tenth of the bandwidth."""
    pairs = combinations(hosts, 2)
    return {pair: Link(1e-6, rate / 10 if set(pair) & set(slow) or pair in slow else rate) for pair in pairs}


@pytest.mark.parametrize("count", [3, 4, 8])
def test_a_slow_host_is_named_and_the_others_are_not(count):
    hosts = [f"n{i}" for i in range(count)]
    first, *found = network.judge_between(links(hosts, ["n1"]), "all pairs")
    assert first.level == OK
    assert [(each.level, each.name) for each in found] == [(WARN, "slow host")]
    assert found[0].found.startswith("n1: 100 MB/s to 100 MB/s on all of its")
    assert "--exclude=n1" in found[0].todo


def test_slow_link_between_healthy_hosts_is_reported():
    _, found = network.judge_between(links(["a", "b", "c", "d"], [("a", "c")]), "all pairs")
    assert (found.level, found.name) == (WARN, "slow links")
    assert found.found.startswith("a-c (1 us, 100 MB/s), others have 1 GB/s")


def test_equally_fast_links_are_ok():
    assert [each.level for each in network.judge_between(links(["a", "b", "c"]), "all pairs")] == [OK]
    assert [each.level for each in network.judge_between(links(["a", "b"]), "all pairs")] == [OK]


def test_host_with_slow_intra_node_transfers_is_reported():
    inside = {"a": Link(1e-6, 8e9), "b": Link(1e-6, 8e9), "c": Link(1e-6, 1e9)}
    found = network.judge_inside(inside)
    assert found.level == WARN
    assert "c (1 us, 1 GB/s)" in found.found
    assert network.judge_inside({}).level == SKIP
