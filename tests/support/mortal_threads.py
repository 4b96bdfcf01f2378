"""Run ranks as threads that can fail, with failure notification that follows ULFM semantics."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from hpcdist import algorithms
from hpcdist.collectives.run.bind import BoundProgram
from hpcdist.faults.retry import FaultTolerantGroup
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.lower import lower
from support.thread_transport import ThreadTransport, ThreadWorld


class Died(BaseException):
    """Terminates the thread of a failing rank. The code under test must not catch it."""


class Lost(Exception):
    """Raised when a rank has failed or the world has been revoked."""


class Mortals(ThreadWorld):
    """One generation of surviving ranks. `dead` is shared by all generations and holds original rank numbers."""

    def __init__(self, ranks, dead, changed):
        super().__init__(len(ranks))
        self.ranks, self.dead, self.changed = ranks, dead, changed
        self.revoked, self.meetings = False, {}

    @property
    def alive(self):
        return [rank for rank in self.ranks if rank not in self.dead]

    def poll(self):
        if self.revoked or len(self.alive) < self.size:
            raise Lost

    def meet(self, name, rank, said, decide):
        """Wait until all surviving ranks have contributed a value, then return one common `decide(values)`."""
        with self.changed:
            by_rank, decided = self.meetings.setdefault(name, ({}, []))
            by_rank[rank] = said
            self.changed.notify_all()
            assert self.changed.wait_for(lambda: decided or {*self.alive} <= {*by_rank}, self.patience)
            if not decided:
                decided.append(decide(by_rank.values()))
                self.changed.notify_all()
            return decided[0]


class Survivors(FaultTolerantGroup):
    """One rank's view of the fault-tolerant group."""

    def __init__(self, world, rank):
        self.world, self.me, self.agreements = world, rank, 0

    @property
    def ranks(self):
        return self.world.ranks

    def agree(self, done):
        world, self.agreements = self.world, self.agreements + 1
        return world.meet(self.agreements, self.me, done, lambda said: all(said) and len(world.alive) == world.size)

    def shrink(self):
        world = self.world
        self.world = world.meet("shrink", self.me, 0, lambda _: Mortals(world.alive, world.dead, world.changed))

    def interrupt(self):
        with self.world.changed:
            self.world.revoked = True
            self.world.changed.notify_all()

    def is_loss(self, error):
        return isinstance(error, Lost)

    def bind(self, buffer, op, algorithm):
        transport = ThreadTransport(self.world, self.world.ranks.index(self.me))
        schedule = algorithms.allreduce(algorithm, transport.size)
        program = lower(schedule, transport.rank, ChunkMap.near_equal(schedule, buffer.size), 1 << 20)
        return BoundProgram(program, transport, buffer)

    def die(self):
        with self.world.changed:
            self.world.dead.add(self.me)
            self.world.changed.notify_all()
        raise Died


def run(size, main):
    """Call `main` with each rank's group. Return the results of the surviving ranks, keyed by rank."""
    world, found = Mortals([*range(size)], set(), threading.Condition()), {}

    def live(rank):
        with suppress(Died):
            found[rank] = main(Survivors(world, rank))

    with ThreadPoolExecutor(size) as pool:
        list(pool.map(live, range(size)))
    return found
