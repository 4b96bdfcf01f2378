"""Simulate replica groups on one thread in virtual time. A seed controls scheduling, delivery and failure detection.

Messages between a pair of ranks stay in order, as in MPI. A rank can be set to fail when it sends its nth message.
"""

import random
from collections import defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from hpcdist.faults.replication.program import ReplicatedProgram
from hpcdist.faults.replication.replica import Replica
from support.thread_transport import ThreadMessengers

PATIENCE = 200_000  # limit on scheduler turns per run


class Killed(BaseException):
    """Raised on a rank to simulate its failure."""


class Mortal:
    """A messenger that fails after sending `sends` messages, or never if `sends` is -1."""

    def __init__(self, messenger, sends=-1):
        self.messenger, self.rank, self.sends = messenger, messenger.rank, sends
        self.note = lambda message: None  # hook that observes each sent message

    @property
    def lost(self):
        return self.messenger.lost

    def die(self):
        raise Killed

    def send(self, rank, message):
        if self.sends == 0:
            self.die()
        self.sends -= 1
        self.note(message)
        self.messenger.send(rank, message)

    def receive(self):
        return self.messenger.receive()


class SeededMessenger:
    """A messenger whose messages and failure notifications arrive after seeded random delays."""

    def __init__(self, world, rank):
        self.world, self.rank, self.lost = world, rank, frozenset()
        self.mail = defaultdict(deque)

    def send(self, rank, message):
        self.world.messengers[rank].mail[self.rank].append(message)

    def receive(self):
        """Return a random prefix of each sender's queue. Report a failed rank only once its queue is empty."""
        luck, came = self.world.luck, []
        waiting = [src for src, queue in self.mail.items() if queue]
        luck.shuffle(waiting)
        for src in waiting:
            queue = self.mail[src]
            came += [(src, queue.popleft()) for _ in range(int(luck.random() * (len(queue) + 1)))]
        for dead in self.world.dead - self.lost:
            if not self.mail[dead] and luck.random() < 0.2:
                self.lost |= {dead}
        return came


class SeededWorld:
    """Ranks that are scheduled in a seeded random order."""

    def __init__(self, seed, groups, by_data=False, dies=None):
        """`dies` maps a rank to the number of messages it sends before it fails."""
        self.luck, self.dead, self.turns, self.groups = random.Random(seed), set(), 0, groups
        ranks = range(sum(map(len, groups)))
        self.messengers = [SeededMessenger(self, rank) for rank in ranks]
        mortals = [Mortal(messenger, (dies or {}).get(messenger.rank, -1)) for messenger in self.messengers]
        made = {
            rank: self._living(rank, partial(Replica, groups, mortals[rank], by_data, self.clock)) for rank in ranks
        }
        self.replicas = {rank: replica for rank, replica in made.items() if replica}

    def clock(self):
        """Return the virtual time, scaled so that a few turns of all ranks take about one message latency."""
        return self.turns * 1e-4

    def _living(self, rank, action):
        try:
            return action()
        except Killed:
            self.dead.add(rank)
            return None

    def run(self, schedule, values, op="sum"):
        """Run the schedule on the per-rank `values` and return the results of the surviving ranks."""
        results = [value.copy() for value in values]
        left = {rank: replica for rank, replica in self.replicas.items() if rank not in self.dead}
        programs = {rank: ReplicatedProgram(replica, schedule, results[rank], op) for rank, replica in left.items()}
        for rank, program in programs.items():
            self._living(rank, program.start)
        running, until = sorted(programs), self.turns + PATIENCE
        while running := [rank for rank in running if rank not in self.dead]:
            self.turns += 1
            assert self.turns < until, "\n".join(programs[rank].describe() for rank in running)
            rank = self.luck.choice(running)
            if self._living(rank, programs[rank].test):
                running.remove(rank)
        return {rank: results[rank] for rank in programs if rank not in self.dead}


def on_threads(groups, schedule, values, by_data=False, dies=None, runs=2):
    """Run the schedule `runs` times with one thread per rank. Return each surviving rank's list of results."""
    everybody = ThreadMessengers(len(values))

    def rank_main(rank):
        found = []
        try:
            replica = Replica(groups, Mortal(everybody.of(rank), (dies or {}).get(rank, -1)), by_data)
            result = values[rank].copy()
            program = ReplicatedProgram(replica, schedule, result)
            for _ in range(runs):
                result[:] = values[rank]
                program()
                found.append(result.copy())
        except Killed:
            everybody.lost.add(rank)
            return None
        return found

    with ThreadPoolExecutor(len(values)) as pool:
        found = pool.map(rank_main, range(len(values)))
        return {rank: results for rank, results in enumerate(found) if results}
