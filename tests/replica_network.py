"""Groups of replicas on one thread, in virtual time: a seed says who goes on, what arrives, and who hears of a loss.

The messages of a pair keep their order, as MPI's do. A rank dies as it sends its nth message.
"""

import random
from collections import defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from hpcdist.faults.replication.program import ReplicatedProgram
from hpcdist.faults.replication.replica import Replica
from hpcdist.transport.threads import ThreadMessengers

PATIENCE = 200_000  # turns


class Killed(BaseException):
    """This rank is dead."""


class Mortal:
    """A messenger that dies as it sends its nth message; -1 for never."""

    def __init__(self, messenger, sends=-1):
        self.messenger, self.rank, self.sends = messenger, messenger.rank, sends
        self.note = lambda message: None  # who wants to know what is sent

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
    """One whose messages, and news of deaths, come when the world lets them."""

    def __init__(self, world, rank):
        self.world, self.rank, self.lost = world, rank, frozenset()
        self.mail = defaultdict(deque)

    def send(self, rank, message):
        self.world.messengers[rank].mail[self.rank].append(message)

    def receive(self):
        """Of each sender the first few messages; of who is dead all, then that it is."""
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
    """Ranks that take turns as a seed has it."""

    def __init__(self, seed, groups, by_data=False, dies=None):
        """`dies`: by rank, as it sends which message."""
        self.luck, self.dead, self.turns, self.groups = random.Random(seed), set(), 0, groups
        ranks = range(sum(map(len, groups)))
        self.messengers = [SeededMessenger(self, rank) for rank in ranks]
        mortals = [Mortal(messenger, (dies or {}).get(messenger.rank, -1)) for messenger in self.messengers]
        made = {
            rank: self._living(rank, partial(Replica, groups, mortals[rank], by_data, self.clock)) for rank in ranks
        }
        self.replicas = {rank: replica for rank, replica in made.items() if replica}

    def clock(self):
        """Some turns of everybody take as long as a message."""
        return self.turns * 1e-4

    def _living(self, rank, action):
        try:
            return action()
        except Killed:
            self.dead.add(rank)
            return None

    def run(self, schedule, values, op="sum"):
        """What each rank that is left has when all of them have a result; `values` are those of ranks."""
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
    """The same with a thread for each rank, and the runs one after the other: by rank, what it has after each."""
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
