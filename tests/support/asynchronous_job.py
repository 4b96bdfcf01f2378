"""Simulate asynchronous workers and servers in virtual time, with seeded delays and optional rank failures.

The objective is a quadratic bowl whose gradient differs by worker and by step. Every update, its order and its weight
therefore affect the bits of the result.
"""

import heapq
import random
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.optim.layers import layers_of
from hpcdist.schedule.layout import part
from hpcdist.train.asynchrony.decisions import MergePolicy
from hpcdist.train.asynchrony.fragment import StepStats
from hpcdist.train.asynchrony.log import DecisionLog, Replay
from hpcdist.train.asynchrony.messages import Line, Notice, PartitionSnapshot
from hpcdist.train.asynchrony.presets import GRADIENTS, rules_of
from hpcdist.train.asynchrony.server import Server
from hpcdist.train.asynchrony.shard import PARAMETERS, ServerShard
from hpcdist.train.asynchrony.worker import Worker
from hpcdist.train.asynchrony.worker_pool import WorkerPool

SIZE, BATCH = 203, 12
LOOK = 5.0  # polling interval of an idle rank, in seconds


class Bowl:
    """A `worker.Learner` that minimizes a noisy quadratic."""

    def __init__(self, inner=1.0):
        self.rate = 0.05 * inner
        self.parameters = np.linspace(-1, 1, SIZE).astype(np.float32)
        self.gradient = np.zeros(SIZE, np.float32)

    def learn(self, worker, step, seen, moves):
        noise = np.random.default_rng([worker, step]).normal(0, 0.1, SIZE)
        self.gradient[:] = self.parameters - 3 + noise
        if moves:
            self.parameters -= self.rate * self.gradient
        return StepStats(4 + worker % 3, 1.0, 1.0)


@dataclass
class Kept:
    """A `server.Recorder` that keeps everything in memory."""

    count: int
    lines: list = field(default_factory=list)
    snapshots: dict = field(default_factory=dict)
    merges: list = field(default_factory=list)
    ends: set = field(default_factory=set)

    def take(self, message):
        if isinstance(message, Notice):
            return
        if isinstance(message, Line):
            self.lines.append(message.text)
        else:
            assert isinstance(message, PartitionSnapshot)
            self.snapshots[message.part] = message
            assert not message.last or message.part not in self.ends
            self.ends |= {message.part} if message.last else set()

    def record_merge(self, part, updates):
        self.merges.append((part, sorted((each.worker, each.number) for each in updates)))

    @property
    def complete(self):
        return len(self.ends) == self.count

    @property
    def result(self):
        """Return the final parameters of all shards."""
        assert self.ends == {*self.snapshots}
        return np.concatenate([self.snapshots[part].arrays[PARAMETERS] for part in sorted(self.snapshots)])


class Far:
    """The recorder of a server other than rank 0: it forwards messages to rank 0."""

    complete = True

    def __init__(self, send):
        self.send = send

    def take(self, message):
        self.send(0, message)

    def record_merge(self, part, updates):
        pass


class Network:
    """A discrete-event simulation of ranks and the messages between them.

    Args:
        seed: Seed for the durations of messages and steps.

    Attributes:
        roles: The server or worker pool of each rank.
        dead: The ranks that have been killed.
    """

    def __init__(self, seed=0):
        self.draw, self.now, self.roles, self.dead = random.Random(seed), 0.0, {}, set()
        self.events, self.count, self.free_at, self.idle, self.looks = [], 0, {}, set(), {}
        self.stopped, self.nbytes = {}, 0

    def begin(self, roles):
        self.roles = roles
        self.slow = {rank: self.draw.choice([1, 1, 1, 4]) for rank in roles}
        for rank in roles:
            self.at(0.0, "act", rank, 0)
        return self

    def at(self, time, what, *about):
        self.count += 1
        heapq.heappush(self.events, (time, self.count, what, about))

    def sender(self, rank):
        def send(to, message):
            found = [each for field in message for each in (field if isinstance(field, tuple) else (field,))]
            self.nbytes += sum(each.nbytes for each in found if isinstance(each, np.ndarray))
            if rank == to:
                self.at(self.now, "hear", to, rank, message)
                return
            pair = rank, to
            time = max(self.free_at.get(pair, 0.0), self.now + self.draw.choice([0.001, 0.01, 0.2]))
            self.free_at[pair] = time  # messages of a pair keep their order
            self.at(time, "hear", to, rank, message)

        return send

    def kill(self, rank, time):
        self.at(time, "kill", rank)

    def stop(self, rank, time, until):
        """Pause a rank from `time` to `until`. Its events are delayed until it resumes."""
        self.stopped[rank] = time, until

    def act(self, rank):
        """Let a rank make progress. An idle rank polls again when a message arrives, or after `LOOK` seconds."""
        role = self.roles[rank]
        if role.ended:
            return
        busy = role.act(self.now) and not isinstance(role, Server)
        took = self.draw.uniform(0.5, 1.5) * self.slow[rank] if busy else LOOK
        self.idle = self.idle - {rank} if busy else self.idle | {rank}
        self.looks[rank] = self.looks.get(rank, 0) + 1
        self.at(self.now + took, "act", rank, self.looks[rank])

    def run(self, limit=1e5):
        """Run until all surviving ranks have finished. Fail on a deadlock or at the time limit."""
        while self.events:
            self.now, _, what, about = heapq.heappop(self.events)
            assert self.now < limit, f"simulation did not finish: {[(r, role.ended) for r, role in self.roles.items()]}"
            rank = about[0]
            if rank in self.dead:
                continue
            begin, end = self.stopped.get(rank, (0.0, 0.0))
            if begin <= self.now < end:
                self.at(end, what, *about)
                continue
            role = self.roles[rank]
            if what == "kill":
                self.dead.add(rank)
                for other in self.roles:
                    self.at(self.now + self.draw.choice([0.01, 0.5]), "lose", other, rank)
            elif what == "lose":
                role.lose([about[1]])
            elif what == "hear":
                role.hear(about[1], about[2], self.now)
                if rank in self.idle:
                    self.act(rank)
            elif about[1] == self.looks.get(rank, 0):  # skip a poll that a message has superseded
                self.act(rank)
        assert all(role.ended for rank, role in self.roles.items() if rank not in self.dead)
        return self


def worker_of(rules, owners, send, codec, record, number):
    return Worker(number, Bowl(rules.inner), rules, owners, send, BATCH, codec, record)


def job(preset, changes="", *, workers=3, servers=1, spares=0, samples=600, seed=0, codec="", log=None):
    """Set up a job with ranks in the order servers, workers, spares. Return (network, recorder)."""
    network = Network(seed)
    record = DecisionLog(['{"format": 2, "rules": "", "settings": {}}', *log]) if log else None
    rules, roles, others = rules_of(preset, changes), {}, range(servers, servers + workers + spares)
    count = rules.fragments * servers
    kept, cut = Kept(count), [part(SIZE, number, count) for number in range(count)]
    for rank in range(servers):
        shards = []
        for number in range(rank, count, servers):
            ends = cut[number]
            choice = OPTIMIZERS["momentum" if rules.sends == GRADIENTS else rules.outer]
            more = {} if rules.sends == GRADIENTS else {"momentum": rules.momentum}
            ranges = [(ends.start, ends.stop)]
            stepping = choice.make(Bowl().parameters, layers_of({"w": (SIZE,)}), ranges=ranges, **more)
            judge = Replay(record.decisions.get(number, [])) if record else MergePolicy(rules, [*range(workers)], 0.0)
            shards.append((ServerShard(number, ends, stepping, codec), judge))
        send, rate = network.sender(rank), 0.02 if rules.sends == GRADIENTS else rules.rate
        keeper, spared = (Far(send), []) if rank else (kept, others[workers:])
        known, marks = {worker: servers + worker for worker in range(workers)}, [samples // 2, samples]
        roles[rank] = Server(shards, known, others, spared, send, keeper, lambda seen, r=rate: (r, None), marks)
    owners = [(ends, number % servers) for number, ends in enumerate(cut)]
    for rank in others:
        numbers = [rank - servers] if rank < servers + workers else []
        if record:
            numbers = [worker for worker, its in record.ranks.items() if its == rank]

        send = network.sender(rank)
        make = partial(worker_of, rules, owners, send, codec, record)
        roles[rank] = WorkerPool(make, numbers, [server for _, server in owners], send, bool(log))
    return network.begin(roles), kept
