"""A rank that owns parts of the parameters: it takes updates, merges them as is decided, and answers.

It does not wait, knows no clock and no network: `hear` and `act` are called with the time, and it speaks by `send`. So
any order of messages, and any death, can be played in tests.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol

from hpcdist.asynchrony.decisions import Deciding, Decision, Name
from hpcdist.asynchrony.log import line_of, line_of_rank, line_of_steps
from hpcdist.asynchrony.merge import Arrival
from hpcdist.asynchrony.messages import Complete, Join, Leave, Line, Snapshot, Stop, Update
from hpcdist.asynchrony.shard import Shard

Send = Callable[[int, Any], None]
Pace = Callable[[int], tuple[float, float | None]]  # samples merged -> learning rate, momentum


class Recorder(Protocol):
    """What the first server does for all: it keeps the log, and the state of all parts at times."""

    @property
    def complete(self) -> bool:
        """Whether it has all that it waits for."""

    def take(self, message: Line | Snapshot) -> None:
        """Something to keep."""

    def learnt(self, part: int, updates: Sequence[Update]) -> None:
        """What went into a merge."""


class Server:
    """One of them.

    Args:
        shards: The parts that it owns, each with who decides about it.
        workers: Worker -> rank, of those who are expected.
        others: All ranks that are no servers.
        spares: Those of them that wait to take the places of lost workers; only the first server calls them.
        send: Sends a message to a rank.
        keeper: See `Recorder`.
        pace: How fast to learn, after so many samples.
        marks: Numbers of merged samples at which a part is handed to the keeper, ascending; the last is the end.

    Attributes:
        trouble: Why the run cannot go on, if it cannot.
    """

    def __init__(
        self,
        shards: Iterable[tuple[Shard, Deciding]],
        workers: Mapping[int, int],
        others: Iterable[int],
        spares: Iterable[int],
        send: Send,
        keeper: Recorder,
        pace: Pace,
        marks: Sequence[int],
    ) -> None:
        self.shards = {shard.number: (shard, judge) for shard, judge in shards}
        self._ranks, self._others, self._spares = {**workers}, {*others}, [*spares]
        self._send, self._keeper, self._pace, self._marks = send, keeper, pace, marks
        self._waiting: dict[int, dict[Name, Update]] = {number: {} for number in self.shards}
        self._next = max(workers, default=-1) + 1  # number of the next newcomer
        self._learning = frozenset(others)  # as it was at the beginning
        self._lost: set[int] = set()
        self._stopped: set[int] = set()  # parts that learn no more before their time
        self._told: set[int] = set()  # parts of which all know that they are complete
        self._cut_off = False  # whether another server is lost, without which there is no whole
        self.trouble = ""

    @property
    def complete(self) -> bool:
        """Whether no part learns any more."""
        return all(self._is_complete(shard) for shard, _ in self.shards.values())

    @property
    def ended(self) -> bool:
        """Whether nobody needs this server any more."""
        return self._cut_off or (self.complete and not self._others and self._keeper.complete)

    def _is_complete(self, shard: Shard) -> bool:
        return shard.seen >= self._marks[-1] or shard.number in self._stopped

    def hear(self, source: int, message: Any, now: float) -> None:
        """Take a message."""
        if isinstance(message, Leave):
            self._others.discard(source)
        elif isinstance(message, Line | Snapshot):
            self._keeper.take(message)
        elif isinstance(message, Stop):
            self.stop()
        elif isinstance(message, Update):
            self._take(source, message, now)

    def _take(self, rank: int, update: Update, now: float) -> None:
        shard, judge = self.shards[update.part]
        if rank not in self._lost:
            self._ranks[update.worker] = rank
        elif not update.number:
            return
        if self._is_complete(shard):
            self._send(rank, Complete(shard.number))
            return
        self._keeper.take(Line(line_of_steps(update) if update.number else line_of_rank(update.worker, rank)))
        self._waiting[shard.number][update[:2]] = update
        judge.come(Arrival(update.worker, update.number, update.samples, update.steps, update.version), now)

    def lose(self, ranks: Iterable[int]) -> None:
        """Some ranks are lost; others take their places, if there are any."""
        news = {*ranks} - self._lost
        if not news:
            return
        self._lost |= news
        if (servers := news - self._learning) and not (self.complete and self._keeper.complete):
            self.trouble, self._cut_off = without(servers), True
        self._others -= news
        self._spares = [rank for rank in self._spares if rank not in news]
        for rank in sorted(news):
            self._replace([worker for worker, its in self._ranks.items() if its == rank])
        if not (self._others or self.complete):
            self.trouble = "all workers are lost; go on with --resume auto"

    def _replace(self, workers: Sequence[int]) -> None:
        """Do without some workers, and let a rank that was spared have as many new ones."""
        for worker in workers:
            del self._ranks[worker]
            for _, judge in self.shards.values():
                judge.lose(worker)
        if workers and self._spares and not self.complete:
            rank = self._spares.pop(0)
            for _ in workers:
                self._ranks[self._next] = rank
                self._send(rank, Join(self._next))
                self._next += 1

    def act(self, now: float) -> bool:
        """Do what is due, and say whether there was anything."""
        done = False
        for shard, judge in self.shards.values():
            while not self._is_complete(shard) and (decision := judge.next(shard.version, now)):
                self._carry_out(shard, decision)
                done = True
            if self._is_complete(shard) and shard.number not in self._told:
                self._end(shard)
        if not (self._others or self.complete):  # all are lost, or have done what a log said
            self.stop()
        return done

    def stop(self) -> None:
        """Learn no more, and keep what there is."""
        self._stopped |= {*self.shards}

    def _end(self, shard: Shard) -> None:
        """Let all know that a part is complete."""
        self._told.add(shard.number)
        self._keeper.take(shard.snapshot(last=True))
        for rank in sorted(self._others):
            self._send(rank, Complete(shard.number))

    def _carry_out(self, shard: Shard, decision: Decision) -> None:
        waiting, before = self._waiting[shard.number], shard.seen
        if decision.merged:
            updates = {worker: (waiting[worker, number], by) for (worker, number), by in decision.merged.items()}
            shard.merge(updates, *self._pace(before))
            self._keeper.learnt(shard.number, [update for update, _ in updates.values()])
        self._keeper.take(Line(line_of(shard.number, shard.version, decision)))
        if self._is_complete(shard):
            return
        if decision.merged and any(before < mark <= shard.seen for mark in self._marks):
            self._keeper.take(shard.snapshot(last=False))
        for worker, number in decision.answered:
            update = waiting.pop((worker, number))
            if worker in self._ranks:
                self._send(self._ranks[worker], shard.answer(worker, update.version if number else -1))


def without(servers: Iterable[int]) -> str:
    """That servers are lost, in words."""
    names = ", ".join(map(str, sorted(servers)))
    return f"rank {names}, which served parameters that no other rank has, is lost; go on with --resume auto"
