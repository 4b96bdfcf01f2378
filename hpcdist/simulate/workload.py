"""What ranks compute and send, put together from whole rows of tasks, and played on a network."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import zip_longest
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from hpcdist.errors import ScheduleError
from hpcdist.simulate.flows import SHARES, Played, Tasks
from hpcdist.simulate.network import NANOSECONDS, Exchange, Network
from hpcdist.simulate.timeline import COMPUTES, SENDS, Event
from hpcdist.transport.keyed import Key

Ints = NDArray[np.int64]
NONE = -1  # in place of a task, where there is nothing to wait for
LATENCY = "latency"  # in place of a resource


class Row(NamedTuple):
    """Tasks that were added together: what they are, from which number on, the rank of each, and their sort."""

    what: str
    first: int
    ranks: Ints
    sort: int


class Workload:
    """Tasks for a network, each after others."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.count = 0
        self.rows: list[Row] = []
        self._columns: list[tuple[NDArray, NDArray, NDArray, NDArray]] = []  # latency, amount, uses, weights
        self._edges = [(np.zeros(0, np.int64), np.zeros(0, np.int64))]  # (tasks, those that wait for them)
        self._locks: list[tuple[Ints, ArrayLike]] = []  # (tasks, their `Tasks.lock`)

    def add(
        self,
        what: str,
        ranks: ArrayLike,
        amount: ArrayLike,
        uses: Ints,
        latency: ArrayLike = 0.0,
        weights: ArrayLike = 1.0,
        after: Sequence[ArrayLike] = (),
        sort: int = SHARES,
    ) -> Ints:
        """Add a row of tasks.

        Args:
            what: They are, in words.
            ranks: To which each belongs.
            amount: Of bytes, or of nanoseconds of processors.
            uses: Resources [tasks, some], -1 for none.
            latency: Before they begin [s].
            weights: How much of each resource a unit of the amount takes up, [tasks, some] or alike for all.
            after: Tasks that each waits for, several rows of them; `NONE` for none.
            sort: See `flows`.

        Returns:
            Their numbers.
        """
        count = len(uses)
        numbers = np.arange(self.count, self.count + count)
        self.rows.append(Row(what, self.count, np.broadcast_to(np.asarray(ranks, np.int64), count), sort))
        late, work = (np.broadcast_to(np.asarray(each, np.float64), count) for each in (latency, amount))
        self._columns.append((late, work, uses, np.broadcast_to(np.asarray(weights, np.float64), uses.shape)))
        self.count += count
        for each in after:
            self.order(each, numbers)
        return numbers

    def order(self, before: ArrayLike, after: ArrayLike) -> None:
        """Let tasks wait for others, one by one."""
        one, other = np.broadcast_arrays(np.atleast_1d(np.asarray(before, np.int64)), np.asarray(after, np.int64))
        self._edges.append((one, other))

    def mark(self, what: str, ranks: Ints, after: Sequence[ArrayLike] = (), lock: ArrayLike = 0) -> Ints:
        """Add tasks without work: moments for others to wait for, at which a `Tasks.lock` may change hands."""
        numbers = self.add(what, ranks, 0.0, np.full((len(ranks), 1), NONE), after=after)
        self._locks.append((numbers, lock))
        return numbers

    def compute(self, what: str, ranks: ArrayLike, seconds: ArrayLike, after: Sequence[ArrayLike] = ()) -> Ints:
        """Let processors of ranks work for so long, if each has nothing else to do."""
        ranks = np.atleast_1d(np.asarray(ranks, np.int64))
        processors = self.network.processors
        uses = np.where(ranks < processors.count, processors.first + ranks, NONE)[:, np.newaxis]  # a switch has none
        return self.add(what, ranks, np.asarray(seconds) * NANOSECONDS, uses, after=after)

    def send(
        self,
        what: str,
        src: ArrayLike,
        dst: ArrayLike,
        nbytes: ArrayLike,
        after: Sequence[ArrayLike] = (),
        far: ArrayLike = False,
        times: int = 1,
    ) -> Ints:
        """Send messages from ranks to ranks; see `Network.way`. Each may be several, one after the other."""
        uses, latency = self.network.way(src, dst, far)
        return self.add(what, np.broadcast_to(src, len(uses)), nbytes, uses, latency * times, after=after)

    def exchange(self, what: str, rank: int, exchange: Exchange, after: Ints) -> int:
        """Send messages that begin when all that come before them have ended."""
        nbytes, uses, shares, latency = exchange
        (number,) = self.add(what, rank, nbytes, uses[np.newaxis], latency, shares[np.newaxis])
        self.order(after, number)
        return int(number)

    def tasks(self) -> Tasks:
        """All of them, as `flow_loops.play` wants them."""
        latency, amount = (np.concatenate([row[column] for row in self._columns]) for column in (0, 1))
        if self.network.jitter:
            random = np.random.default_rng(self.network.seed)
            amount = amount * np.exp(self.network.jitter * random.standard_normal(self.count))
        counts = np.concatenate([(row[2] >= 0).sum(axis=1) for row in self._columns])
        uses = np.concatenate([row[2][row[2] >= 0] for row in self._columns])
        weights = np.concatenate([row[3][row[2] >= 0] for row in self._columns])
        before, after = map(np.concatenate, zip(*self._edges, strict=True))
        before, after = before[before >= 0], after[before >= 0]
        after = after[np.argsort(before, kind="stable")]
        behind = np.bincount(before, minlength=self.count)
        first, first_after = (np.concatenate([[0], np.cumsum(each)]) for each in (counts, behind))
        missing = np.bincount(after, minlength=self.count)
        sort = np.repeat([row.sort for row in self.rows], [len(row.ranks) for row in self.rows]) * (counts > 0)
        lock = np.zeros(self.count, np.int64)
        for numbers, locks in self._locks:
            lock[numbers] = locks
        return Tasks(latency, amount, first, uses, weights, first_after, after, missing, sort, lock)

    def play(self) -> Outcome:
        """Play them.

        Raises:
            ScheduleError: some never end; says which, and why.
        """
        from hpcdist.simulate.flow_loops import play as play_flows  # which imports a compiler

        if not self.count:
            raise ScheduleError("there is nothing to play.")
        tasks = self.tasks()
        outcome = Outcome(self, tasks, play_flows(tasks, self.network.resources))
        stuck = np.flatnonzero(np.isnan(outcome.played.end))
        if len(stuck):
            began = stuck[~np.isnan(outcome.played.start[stuck]) & (tasks.lock[stuck] == 0)]
            task = int(began[0] if len(began) else stuck[0])
            limit = outcome.played.limit[task]
            why = f"{self.network.name_of(limit)} lets nothing through" if limit >= 0 else "it waits for itself"
            raise ScheduleError(f"{outcome.name(task)} never ends: {why}.")
        return outcome


class Part(NamedTuple):
    """A part of the time: what went on, what kind of resource limited it, and how long [s].

    `most` is the resource of that kind that did so longest.
    """

    what: str
    limit: str
    seconds: float
    most: str = ""


@dataclass(frozen=True)
class Outcome:
    """What became of a workload."""

    workload: Workload
    tasks: Tasks
    played: Played

    @cached_property
    def seconds(self) -> float:
        """When the last task ends."""
        return float(self.played.end.max())

    def row(self, task: int) -> Row:
        """The row that a task is in."""
        rows = self.workload.rows
        return rows[bisect_right(rows, task, key=lambda row: row.first) - 1]

    def name(self, task: int) -> str:
        """What a task is, in words."""
        row = self.row(task)
        return f"{row.what}, rank {row.ranks[task - row.first]}"

    def path(self) -> Iterator[int]:
        """What took the time: tasks of which each began when the one after it ended, from the last to the first."""
        task = int(self.played.end.argmax())
        while task >= 0:
            yield task
            task = int(self.played.cause[task])

    def parts(self) -> list[Part]:
        """What took the time, by what it was and what limited it; the longest first."""
        found: dict[tuple[str, str], dict[int, float]] = defaultdict(lambda: defaultdict(float))
        network = self.workload.network
        for task in self.path():
            what, latency = self.row(task).what, float(self.tasks.latency[task])
            works = float(self.played.end[task] - self.played.start[task]) - latency
            limit = int(self.played.limit[task])
            if limit >= 0:
                found[what, network.kind_of(limit).name][limit] += works
            found[what, LATENCY][NONE] += latency
        parts = []
        for (what, name), seconds in found.items():
            most = max(seconds, key=seconds.__getitem__)
            parts.append(Part(what, name, sum(seconds.values()), network.name_of(most) if most >= 0 else ""))
        return sorted((part for part in parts if part.seconds), key=lambda part: -part.seconds)

    def events(self, most: int = 64) -> Iterator[Event]:
        """What ranks do, of so many ranks at most, for a picture or a trace."""
        processors = self.workload.network.processors
        for row, behind in zip_longest(self.workload.rows, self.workload.rows[1:]):
            for task in range(row.first, behind.first if behind else self.workload.count):
                rank, first = int(row.ranks[task - row.first]), self.tasks.first[task]
                start, end = float(self.played.start[task]), float(self.played.end[task])
                if rank < most and end > start:
                    computes = first < self.tasks.first[task + 1] and self.tasks.uses[first] in processors
                    yield Event(
                        rank, row.what, COMPUTES if computes else SENDS, Key(0, 1, 0, 0, 0, 0, rank), start, end
                    )

    def shares(self) -> dict[str, float]:
        """For each kind of resource, the share of the time that its busiest one is in use."""
        owner = np.repeat(np.arange(len(self.tasks.amount)), np.diff(self.tasks.first))
        network = self.workload.network
        used = np.bincount(self.tasks.uses, self.tasks.weights * self.tasks.amount[owner], len(network.rates))
        shares = used / np.maximum(network.rates * self.seconds + network.saved, 1e-300)
        return {kind.name: float(shares[kind.first : kind.first + kind.count].max()) for kind in network.kinds}
