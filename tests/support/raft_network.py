"""Simulate a Raft group on a faulty network, in virtual time and deterministically for a given seed.

Messages are dropped, delayed, duplicated and reordered. Servers are partitioned, crash and restart from their persisted
state, and their clocks tick irregularly. `raft_properties` checks the safety properties after every step.
"""

import heapq
import random
from dataclasses import replace
from itertools import count

from hpcdist.faults.raft import core
from hpcdist.faults.raft.messages import Campaign, Compact, Message, Propose, Tick
from support.raft_properties import Broken, Properties

DELAY = 0.01  # typical message latency, in seconds
THREE, FIVE = (core.Group(tuple(range(size)), heartbeat=0.25) for size in (3, 5))
GROUPS = (THREE, FIVE, replace(FIVE, witnesses=frozenset({1, 4})), replace(THREE, witnesses=frozenset({0})))


class Network:
    """The servers and their pending events."""

    def __init__(self, seed, group=None):
        self.luck = random.Random(seed)
        self.group = group or replace(self.luck.choice(GROUPS), batch=self.luck.choice([1, 2, 1000]))
        self.servers = {member: core.State(member, self.group) for member in self.group.members}
        self.properties = Properties()
        self.crashed, self.islands = set(), {}
        self.loss, self.twice, self.late = (self.luck.choice([0, 0.05, 0.3]) for _ in range(3))
        self.now, self.proposed = 0.0, 0
        self._number, self._coming = count(), []
        for member in self.group.members:
            self._at(0.0, member, None)

    def _at(self, delay, member, event):
        heapq.heappush(self._coming, (self.now + delay, next(self._number), member, event))

    def hear(self, member, event):
        """Deliver an event to a server and send the resulting messages."""
        before = self.servers[member]
        self.servers[member], messages = core.step(before, event)
        self.properties.see(before, self.servers[member])
        for message in messages:
            self._send(message)

    def _send(self, message):
        while self.luck.random() >= self.loss:
            slow = 50 if self.luck.random() < self.late else 1
            self._at(DELAY * slow * self.luck.expovariate(1), message.dst, message)
            if self.luck.random() >= self.twice:
                return

    def run(self, seconds):
        """Advance virtual time by `seconds`."""
        until = self.now + seconds
        while self._coming[0][0] <= until:
            self.now, _, member, event = heapq.heappop(self._coming)
            if event is None:
                self._at(self.luck.uniform(0.3, 1.0) * self.group.heartbeat, member, None)
                event = Tick(self.now)
            if member in self.crashed or (isinstance(event, Message) and self._parted(event.src, member)):
                continue
            self.hear(member, event)
        self.now = until

    def _parted(self, one, other):
        return self.islands.get(one, 0) != self.islands.get(other, 0)

    def misfortune(self):
        """Inject a random event: a partition, healing, crash, restart, election, compaction or proposal."""
        member = self.luck.choice(self.group.members)
        what = self.luck.random()
        if what < 0.15:
            self.islands = {member: self.luck.randrange(2) for member in self.group.members}
        elif what < 0.25:
            self.islands = {}
        elif what < 0.4:
            leaders = [server.id for server in self.servers.values() if server.role is core.Role.LEADER]
            self.crashed.add(self.luck.choice([member, *leaders]))
        elif what < 0.6 and self.crashed:
            self.restart(self.luck.choice(sorted(self.crashed)))
        elif what < 0.75 and member not in self.group.witnesses | self.crashed:
            self.hear(member, Campaign())
        elif what < 0.8:
            server = self.servers[member]
            self.hear(member, Compact(server.commit, f"up to {server.commit}"))
        else:
            self.propose()

    def restart(self, member):
        """Restart a server from its persisted state."""
        self.crashed.discard(member)
        self.servers[member] = self.servers[member].restarted()

    def propose(self):
        """Send a proposal to every running server, like a client that does not know the leader."""
        self.proposed += 1
        for member in self.group.members:
            if member not in self.crashed:
                self.hear(member, Propose(self.proposed))

    def recover(self):
        """Clear all faults and check liveness: a new proposal must soon be committed on every server."""
        self.islands, self.loss, self.late = {}, 0, 0
        for member in sorted(self.crashed):
            self.restart(member)
        self.run(10 * self.group.patience)
        self.propose()
        self.run(4 * self.group.heartbeat)
        last = {server.commit for server in self.servers.values()}
        if len(last) > 1 or self.properties.applied[max(last)][1] != self.proposed:
            raise Broken(f"liveness: the last command is not committed everywhere, {last}")


def fuzz(seed, misfortunes=100):
    """Run one trial with `misfortunes` random events and return the network.

    Raises:
        Broken: If a property is violated.
    """
    network = Network(seed)
    pace = network.luck.choice([2 * DELAY, 0.3 * network.group.patience])  # time scale of messages or elections
    for _ in range(misfortunes):
        network.run(pace * network.luck.expovariate(1))
        network.misfortune()
    network.recover()
    return network
