"""Who is there, who is awaited, and so what is merged and answered next: for each part of the parameters.

`MergePolicy` goes by the rules, and `log.Replay` by what was decided in another run.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from typing import Protocol

from hpcdist.asynchrony.merge import Arrival, Known, Merge

TIMES = 32  # of the last updates, from which deadlines come

Name = tuple[int, int]  # of an update: its worker and number


@dataclass(frozen=True)
class Decision:
    """What happens to a part next.

    Attributes:
        merged: The updates that make the next version, with their weights; none for no new version.
        answered: Updates whose workers hear of the newest version then.
    """

    merged: dict[Name, float] = field(default_factory=dict)
    answered: tuple[Name, ...] = ()


class Deciding(Protocol):
    """What a server asks about a part."""

    def come(self, update: Arrival, now: float) -> None:
        """An update has come."""

    def lose(self, worker: int) -> None:
        """A worker is lost."""

    def next(self, version: int, now: float) -> Decision | None:
        """What to do now, if anything, with a part of this version."""


class MergePolicy:
    """Decides by the rules.

    Args:
        merge: The rules.
        workers: Those who are expected.
        now: The time [s].
    """

    def __init__(self, merge: Merge, workers: list[int], now: float) -> None:
        self._merge = merge
        self._living = dict.fromkeys(workers, now)  # since when each is at work
        self._clocks = dict.fromkeys(workers, 0)
        self._times: deque[float] = deque(maxlen=TIMES)
        self._arrived: list[Arrival] = []
        self._settled: list[Arrival] = []  # merged, or too old; not answered yet

    def come(self, update: Arrival, now: float) -> None:
        """See `Deciding`."""
        worker = update.worker
        if update.number == 0:
            others = [clock for other, clock in self._clocks.items() if other != worker]
            self._clocks[worker] = min(others, default=0)  # a newcomer holds nobody up
            self._living[worker] = now
            self._settled.append(update)
            return
        self._times.append(now - self._living.get(worker, now))
        if worker in self._clocks:  # and not lost since it sent this
            self._clocks[worker] += 1
        self._arrived.append(update)

    def lose(self, worker: int) -> None:
        """See `Deciding`. What it has sent still counts."""
        self._living.pop(worker, None)
        self._clocks.pop(worker, None)

    def next(self, version: int, now: float) -> Decision | None:
        """See `Deciding`."""
        weights = self._merge.decide(Known(self._arrived, self._living, version, self._times), now)
        merged = weights if isinstance(weights, dict) else {}
        old = [each for each in self._arrived if not self._merge.counts(each, version)]
        self._settled += [*merged, *old]
        self._arrived = [each for each in self._arrived if each not in merged and each not in old]
        answered = self._released(now)
        if not (merged or answered):
            return None
        return Decision({each[:2]: weight for each, weight in merged.items()}, tuple(each[:2] for each in answered))

    def _released(self, now: float) -> list[Arrival]:
        """Those whose workers need not wait for slower ones."""
        there = {each.worker for each in (*self._arrived, *self._settled)}
        limit = self._merge.limit(self._times)
        clocks = {
            worker: clock
            for worker, clock in self._clocks.items()
            if worker in there or now - self._living.get(worker, -math.inf) < limit
        }
        free = [each for each in self._settled if self._merge.goes_on(self._clocks.get(each.worker, 0), clocks)]
        self._settled = [each for each in self._settled if each not in free]
        self._living |= {each.worker: now for each in free if each.worker in self._living}
        return free
