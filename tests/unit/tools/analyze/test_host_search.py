"""Tests of the search for slow hosts, on a simulated cluster with planted faults and noise."""

import random
from collections import Counter
from dataclasses import dataclass, field

import pytest

from hpcdist.tools.analyze.hosts.diagnosis import diagnose
from hpcdist.tools.analyze.hosts.results import FAILED, HUNG, WRONG, Run, compared
from hpcdist.tools.analyze.hosts.search import ROUNDS, next_round
from hpcdist.tools.analyze.logs.curve import Curve, Point
from hpcdist.util.hostlist import compress, expand

KINDS = "none", "one slow", "two slow", "hung", "wrong", "uplink"


@dataclass
class Cluster:
    """Hosts of rate 1 unless `rates` differ. The concurrent tests that leave a rack share its uplink equally."""

    racks: list
    luck: random.Random
    rates: dict = field(default_factory=dict)  # by host or by pair
    problems: dict = field(default_factory=dict)
    uplinks: dict = field(default_factory=dict)
    noise: float = 0.04
    disturbed: int = 0  # the round in which other work halves the rate of one test

    def run(self, pairs, number):
        rack_of = {host: at for at, rack in enumerate(self.racks) for host in rack}
        crossed = {pair: {*map(rack_of.get, pair)} if rack_of[pair[0]] != rack_of[pair[1]] else () for pair in pairs}
        load = Counter(rack for racks in crossed.values() for rack in racks)
        unlucky = self.luck.choice(pairs) if number == self.disturbed else None
        for pair in pairs:
            limits = [self.uplinks[rack] / load[rack] for rack in crossed[pair] if rack in self.uplinks]
            rate = min(*(self.rates.get(part, 1) for part in (pair, *pair)), *limits)
            rate *= self.luck.gauss(1, self.noise) / (1 + (pair == unlucky))
            problem = next((self.problems[host] for host in pair if host in self.problems), "")
            curves = [Curve("test", 1, points=[Point(1, 1 / rate)])] * (problem in ("", WRONG))
            yield Run(pair, curves, problem, number)

    def search(self, knows_racks, hosts=None):
        hosts, racks = hosts or [host for rack in self.racks for host in rack], self.racks if knows_racks else ()
        runs, results = [], []
        for number in range(1, ROUNDS + 1):
            if not (pairs := next_round(hosts, results, racks)):
                break
            assert len({host for pair in pairs for host in pair}) == 2 * len(pairs)
            runs += self.run(pairs, number)
            results, _ = compared(runs)
        self.rounds = runs[-1].round
        return diagnose(hosts, results, racks)


def cluster_of(sizes, seed, **fields):
    names = iter(range(1, 1 + sum(sizes)))
    return Cluster([[f"n{next(names)}" for _ in range(size)] for size in sizes], random.Random(seed), **fields)


def plant(cluster, kind):
    """Add a fault to `cluster`, and return what the search should name."""
    luck, racks = cluster.luck, cluster.racks
    if kind == "uplink":
        rack = luck.randrange(len(racks))
        cluster.uplinks[rack] = luck.uniform(0.1, 0.5) * min(map(len, racks))
        return {("uplink", frozenset(map(frozenset, racks if len(racks) == 2 else [racks[rack]])), "slow")}
    victims = luck.sample([host for rack in racks for host in rack], {"none": 0, "two slow": 2}.get(kind, 1))
    if "slow" in kind:
        cluster.rates |= dict.fromkeys(victims, 0.5)
    else:
        cluster.problems |= dict.fromkeys(victims, kind)
    return {("host", frozenset([frozenset([host])]), kind.split()[-1]) for host in victims}


def named(diagnosis):
    return {(fault.part, frozenset(map(frozenset, fault.sides)), fault.symptom) for fault in diagnosis.faults}


def assert_found(cluster, wanted, knows_racks, seed):
    diagnosis = cluster.search(knows_racks)
    assert (named(diagnosis), diagnosis.undecided, diagnosis.unconfirmed) == (wanted, [], []), f"seed {seed}"


@pytest.mark.sampled
@pytest.mark.parametrize("knows_racks", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_plants_on_12_hosts_in_two_racks_are_named(kind, knows_racks):
    for seed in range(200):
        cluster = cluster_of([6, 6], seed)
        assert_found(cluster, plant(cluster, kind), knows_racks, seed)
        assert cluster.rounds <= (2 if kind == "none" else 4)


@pytest.mark.parametrize("knows_racks", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_a_disturbed_test_accuses_no_host(kind, knows_racks):
    for seed in range(60):
        cluster = cluster_of([6, 6], seed, disturbed=1 + seed % 3)
        assert_found(cluster, plant(cluster, kind), knows_racks, seed)


@pytest.mark.parametrize("knows_racks", [False, True])
@pytest.mark.parametrize("kind", KINDS[:-1])
@pytest.mark.parametrize("sizes", [[3], [4], [5], [4, 3], [1, 8, 2], [16, 16, 17]], ids=str)
def test_faulty_hosts_are_named_in_any_allocation(sizes, kind, knows_racks):
    for seed in range(10 * (sizes != [3] or kind != "two slow")):
        cluster = cluster_of(sizes, seed)
        assert_found(cluster, plant(cluster, kind), knows_racks, seed)


@pytest.mark.parametrize("sizes", [[5, 7], [4, 4, 4], [3, 5, 4, 6], [8] * 8], ids=str)
def test_the_slow_uplink_among_known_racks_is_named(sizes):
    for seed in range(40):
        cluster = cluster_of(sizes, seed)
        assert_found(cluster, plant(cluster, "uplink"), True, seed)


@pytest.mark.parametrize("knows_racks", [False, True])
def test_a_slow_host_is_told_from_a_slow_uplink(knows_racks):
    for seed in range(60):
        cluster = cluster_of([6, 6], seed)
        ((_, racks, _),), wanted = plant(cluster, "uplink"), plant(cluster, "one slow")
        healthy = frozenset(rack.difference(cluster.rates) for rack in racks)
        assert_found(cluster, {("uplink", healthy, "slow"), *wanted}, knows_racks, seed)


@pytest.mark.parametrize("sizes", [[6, 6], [5, 7], [4, 4, 4]], ids=str)
def test_a_slow_uplink_accuses_no_host_even_if_names_do_not_follow_the_racks(sizes):
    for seed in range(60):
        cluster = cluster_of(sizes, seed)
        plant(cluster, "uplink")
        hosts = [host for rack in cluster.racks for host in rack]
        assert not cluster.search(False, cluster.luck.sample(hosts, len(hosts))).faulty, f"seed {seed}"


def test_a_slow_link_is_repeated_and_costs_one_of_its_hosts():
    diagnosis = cluster_of([8], 0, rates={("n3", "n4"): 0.3}).search(False)
    assert [(fault.part, fault.hosts, fault.rounds) for fault in diagnosis.faults] == [("link", ["n3", "n4"], 2)]
    assert diagnosis.exclude == ["n3"]


def test_a_command_that_fails_everywhere_accuses_no_host():
    cluster = cluster_of([12], 0, problems=dict.fromkeys(expand("n[1-12]"), FAILED))
    diagnosis = cluster.search(False)
    assert (diagnosis.faults, len(diagnosis.undecided), cluster.rounds) == ([], 12, 2)


def test_several_kinds_of_faults_among_1024_hosts_take_three_rounds():
    cluster = cluster_of([32] * 32, 0, rates={"n7": 0.6}, problems={"n300": HUNG, "n900": WRONG}, uplinks={20: 8})
    diagnosis = cluster.search(True)
    assert (compress(diagnosis.exclude), cluster.rounds) == ("n[7,300,641-672,900]", 3)


@pytest.mark.parametrize(
    "text", ["n1", "login,n[1-3,7]", "n[8-11]", "n[008-011,013]", "r1n[1-2],r2n1", "a-[0-1],b.c", "n[01,2]", "12"]
)
def test_host_lists_are_compressed_as_slurm_writes_them(text):
    assert compress(reversed(expand(text))) == text
