"""Relaying commands and reports within an island, over simulated links that deliver in a random order."""

import pickle
import random
from collections import Counter, defaultdict, deque

import pytest

from hpcdist.controller import fan_out
from hpcdist.controller.fan_out import FanOut, Relay, opened_notice
from hpcdist.controller.messages import MessageKind
from hpcdist.controller.resources import Resources


class Links:
    def __init__(self, rank, island, survives):
        self.rank, self._island, self.survives = rank, island, survives

    def send(self, rank, kind, content):
        self._island.sent[self.rank] += 1
        self._island.queues[self.rank, rank].append((kind, content))


class Island:
    """A controller and its hosts. Only the messages between the same two ranks keep their order."""

    def __init__(self, hosts, seed=0, survives=False):
        self.random, self.sent, self.queues = random.Random(seed), Counter(), defaultdict(deque)
        self.controller = FanOut(Links(0, self, survives), Resources([range(1, hosts + 1)]))
        self.relays = {rank: Relay(Links(rank, self, survives)) for rank in range(1, hosts + 1)}
        self.handled, self.heard = defaultdict(list), []

    def deliver(self):
        while links := [link for link, queue in self.queues.items() if queue]:
            source, target = link = self.random.choice(links)
            kind, content = self.queues[link].popleft()
            if target:
                self.relays[target].receive(source, kind, content)
                self.handled[target] += [command.content for _, command in self.relays[target].commands()]
            else:
                self.heard.append((source, kind, content))
                if kind == MessageKind.DONE:
                    self.controller.record(source, content)

    def report(self, slots):
        for _ in range(4):  # once per level of the tree
            for rank, relay in self.relays.items():
                relay.report(slots[rank], slots[rank])
            self.deliver()


@pytest.mark.parametrize("hosts", [1, 2, 16, 17, 18, 300])
def test_one_message_from_the_controller_reaches_every_host(hosts):
    island = Island(hosts)
    island.controller.broadcast(island.relays, MessageKind.RUN, b"go")
    island.deliver()
    assert island.handled == {rank: [b"go"] for rank in island.relays}
    assert island.sent[0] == 1
    assert max(island.sent.values()) <= fan_out.BRANCHES


@pytest.mark.parametrize("seed", range(20))
def test_hosts_in_overlapping_gangs_handle_commands_in_the_order_of_sending(seed, monkeypatch):
    monkeypatch.setattr(fan_out, "BRANCHES", 2)
    island, expected = Island(9, seed), defaultdict(list)
    gangs = [island.random.sample(range(1, 10), island.random.randint(1, 9)) for _ in range(5)]
    for number in range(60):
        ranks = island.random.choice(gangs)
        island.controller.broadcast(ranks, MessageKind.RUN, bytes([number]))
        for rank in ranks:
            expected[rank].append(bytes([number]))
    island.deliver()
    assert island.handled == expected


@pytest.mark.parametrize("late", [1, 2, 18, 300])
def test_the_controller_learns_the_progress_of_the_slowest_host_from_few_reports(late):
    island = Island(300)
    (gang,) = island.controller.gangs(island.relays)
    for relay in island.relays.values():
        relay.grant(relay.branch(gang.name), 5)
    island.report(dict.fromkeys(island.relays, 5) | {late: 3})
    assert (gang.passed, gang.over) == (3, 3)
    island.report(dict.fromkeys(island.relays, 5))
    assert (gang.passed, gang.over) == (5, 5)
    assert len({source for source, _, _ in island.heard}) == fan_out.BRANCHES + 1


def test_a_failure_at_the_bottom_of_the_tree_reaches_the_controller_with_its_origin():
    island = Island(300)
    (gang,) = island.controller.gangs(island.relays)
    island.relays[300].branch(gang.name).notify(MessageKind.FAILED, "why")
    island.deliver()
    ((source, _, content),) = island.heard
    rank, name, payload = opened_notice(content)
    assert source != rank
    assert (rank, name, pickle.loads(payload)) == (300, gang.name, "why")


def test_hosts_that_may_die_relay_nothing():
    island = Island(20, survives=True)
    island.controller.broadcast(island.relays, MessageKind.RUN, b"go")
    island.deliver()
    assert island.sent == {0: 20}
    assert island.handled == {rank: [b"go"] for rank in island.relays}
