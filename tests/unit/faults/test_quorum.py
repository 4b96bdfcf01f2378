"""Quorum membership: the decision rules, and three replicated servers of which any one may fail."""

import heapq
import random
from dataclasses import replace
from itertools import count, pairwise

import pytest

from hpcdist.faults.quorum import Quorum, Rules, decide
from hpcdist.faults.quorum_server import AbortRound, Heartbeat, QuorumServer

RULES = Rules(least=2, heartbeat=1.0, healthy=5.0, join=60.0)
KEEPERS = (0, 1, 2)
LAST = Quorum(7, 3, (0, 1, 2, 3))


@pytest.mark.parametrize(
    ("alive", "asked", "since", "found"),
    [
        ((0, 1, 2, 3), (0, 1, 2, 3), 0, Quorum(8, 3, (0, 1, 2, 3))),
        ((0, 1, 2, 3, 4), (0, 1, 2, 3), 0, Quorum(8, 3, (0, 1, 2, 3))),  # a new rank is not waited for
        ((0, 1, 2, 3, 4), (0, 1, 2, 3, 4), 0, Quorum(8, 4, (0, 1, 2, 3, 4))),
        ((0, 1, 2), (0, 1, 2, 3), 0, Quorum(8, 4, (0, 1, 2))),
        ((0, 1, 2, 3), (0, 1, 2), 59, "waiting for live ranks [3] to request a quorum"),
        ((0, 1, 2, 3), (0, 1, 2), 60, Quorum(8, 4, (0, 1, 2))),
        ((0, 1, 2, 3), (0, 1), 99, "2 ranks requested a quorum, which is not a majority of the 4 live ranks"),
        ((0,), (0, 1, 2, 3), 99, "1 ranks requested a quorum, but at least 2 are required"),
    ],
)
def test_quorum_decision_rules(alive, asked, since, found):
    now = 100.0
    heard = {rank: now - (0 if rank in alive else RULES.healthy) for rank in range(5)}
    assert decide(LAST, heard, dict.fromkeys(asked, now - since), now, RULES) == found


class World:
    """Simulated ranks that repeatedly request a quorum and work briefly; ranks 0 to 2 run the quorum servers."""

    def __init__(self, seed, ranks, loss=0.0):
        self.luck, self.loss, self.now, self.dead = random.Random(seed), loss, 0.0, set()
        self.keepers = {rank: QuorumServer(rank, KEEPERS, RULES) for rank in KEEPERS}
        self.known = dict.fromkeys(ranks, Quorum())
        self.asks = dict.fromkeys(ranks, True)
        self.told = {rank: [] for rank in ranks}  # (time, quorum)
        self.busy, self.against, self.hopeless = set(), set(), {}
        self._number, self._coming = count(), []
        for rank in {*ranks, *KEEPERS}:
            self._at(self.luck.random(), rank, "beat")

    def _at(self, delay, rank, what):
        heapq.heappush(self._coming, (self.now + delay, next(self._number), rank, what))

    def _send(self, messages):
        for rank, message in messages:
            if self.luck.random() >= self.loss:
                self._at(self.luck.uniform(0.001, 0.02), rank, message)

    def run(self, seconds):
        until = self.now + seconds
        while self._coming[0][0] < until:
            self.now, _, rank, what = heapq.heappop(self._coming)
            if rank not in self.dead:
                self._happens(rank, what)
        self.now = until
        return self

    def _happens(self, rank, what):
        if what == "beat":
            self._at(RULES.heartbeat / 10 if rank in KEEPERS else RULES.heartbeat, rank, "beat")
            if rank in KEEPERS:
                self._send(self.keepers[rank].hear(self.now))
        if what in ("beat", "ask") and rank in self.known:
            self.asks[rank] |= what == "ask" and rank not in self.busy
            after = self.known[rank].number if self.asks[rank] else None
            self._send([(keeper, Heartbeat(rank, after, rank not in self.against)) for keeper in KEEPERS])
        elif isinstance(what, Quorum):
            if what.number > self.known[rank].number:
                self.known[rank], self.asks[rank] = what, False
                self.told[rank].append((self.now, what))
                self._at(0.2, rank, "ask")
        elif isinstance(what, AbortRound):
            self.hopeless[rank] = what.after
        elif what not in ("beat", "ask"):
            self._send(self.keepers[rank].hear(self.now, what))


def longest_wait(world, rank):
    """Return the longest interval between two quorums that the rank received."""
    return max(after[0] - before[0] for before, after in pairwise(world.told[rank]))


@pytest.mark.sampled
@pytest.mark.parametrize("lost", KEEPERS)
def test_server_failure_delays_the_quorum_by_at_most_two_heartbeats(lost):
    for seed in range(12):
        world = World(seed, ranks=range(3, 8)).run(4 + seed / 12)
        before = world.known[3]
        world.dead.add(lost)
        world.run(4)
        assert longest_wait(world, 3) < 2 * RULES.heartbeat
        assert world.known[3] == before._replace(number=world.known[3].number)


def test_quorum_server_can_also_be_a_member():
    for seed in range(5):
        world = World(seed, ranks=range(6)).run(4)
        leader = next(rank for rank, keeper in world.keepers.items() if keeper.raft.leader == rank)
        world.dead.add(leader)
        world.run(9)
        assert world.known[5].ranks == tuple(sorted({*range(6)} - {leader}))
        assert longest_wait(world, 5) < RULES.healthy + 2 * RULES.heartbeat


@pytest.mark.parametrize("silent", [True, False])
def test_round_is_aborted_when_a_rank_is_silent_or_unhealthy(silent):
    for seed in range(5):
        world = World(seed, ranks=range(3, 8)).run(4)
        assert not world.hopeless
        world.busy.add(4)
        (world.dead if silent else world.against).add(6)
        left = (3, 4, 5, 7) if silent else (3, 4, 5, 6, 7)
        world.run(RULES.healthy + 2 * RULES.heartbeat)
        assert world.hopeless == dict.fromkeys(left, world.known[4].number)
        world.asks[4] = True
        world.run(1.5)
        after = world.told[4][-1][1]
        assert (after.ranks, after.agreed) == (left, silent)


def test_closed_membership_does_not_readmit_an_excluded_rank():
    rules = replace(RULES, closed=True)
    heard, asked = dict.fromkeys(range(5), 100.0), dict.fromkeys(range(5), 90.0)
    assert decide(LAST, heard, asked, 100.0, rules).ranks == LAST.ranks
    keeper = QuorumServer(0, (0,), rules)
    keeper.last = LAST
    assert keeper.hear(1.0, Heartbeat(4, after=LAST.number - 1)) == [(4, LAST)]


def test_all_ranks_see_the_same_quorums_despite_lost_messages_and_ranks():
    for seed in range(10):
        world = World(seed, ranks=range(2, 9), loss=0.2)
        for _ in range(6):
            world.run(world.luck.uniform(1, 9))
            world.dead = {rank for rank in range(9) if world.luck.random() < 0.2} - {
                *KEEPERS[world.luck.randrange(3) :]
            }
        answers = {}
        for told in world.told.values():
            for _, quorum in told:
                assert answers.setdefault(quorum.number, quorum) == quorum
                assert len(quorum.ranks) >= RULES.least
        for before, after in pairwise(answers[number] for number in sorted(answers)):
            assert (before.epoch == after.epoch) == (before.ranks == after.ranks) or after.number > before.number + 1
