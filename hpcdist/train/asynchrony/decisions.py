"""A parameter server's decisions for each partition of the model: which updates to merge, and when to reply.

`MergePolicy` decides from the synchronization rules. `log.Replay` repeats the decisions of a recorded run.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from typing import Protocol

from hpcdist.train.asynchrony.merge import Arrival, MergeRules, MergeState

TIMES = 32  # number of recent update durations from which deadlines are computed

UpdateId = tuple[int, int]  # identifies an update: (worker, update number)


@dataclass(frozen=True)
class ServerDecision:
    """A server's next action for one parameter partition.

    Attributes:
        merged: Weight of each update to merge into the next version. Empty if no new version is created.
        answered: Updates whose workers are sent the newest version after the merge.
    """

    merged: dict[UpdateId, float] = field(default_factory=dict)
    answered: tuple[UpdateId, ...] = ()


class Decider(Protocol):
    """Interface through which a server decides when to merge and reply, for one parameter partition."""

    def arrive(self, update: Arrival, now: float) -> None:
        """Record that a worker's update (a gradient or parameter delta) reached the server at `now`, in seconds."""

    def lose(self, worker: int) -> None:
        """Record that a worker has failed."""

    def next(self, version: int, now: float) -> ServerDecision | None:
        """Return which worker updates the server should merge and reply to now, or None if it must wait.

        `version` is the number of merges already applied to the parameter partition.
        """


class MergePolicy:
    """Tracks workers and pending updates for one parameter partition, and applies the merge rules to them.

    Args:
        merge: The merge rules.
        workers: Numbers of the workers expected at the start.
        now: Current time in seconds.
    """

    def __init__(self, merge: MergeRules, workers: list[int], now: float) -> None:
        self._merge = merge
        self._living = dict.fromkeys(workers, now)  # live worker -> start time of its current update
        self._clocks = dict.fromkeys(workers, 0)
        self._times: deque[float] = deque(maxlen=TIMES)
        self._arrived: list[Arrival] = []
        self._settled: list[Arrival] = []  # merged or dropped as stale, but not yet replied to

    def arrive(self, update: Arrival, now: float) -> None:
        """Queue a worker's update that reached the server at time `now`, in seconds.

        An update with sequence number 0 carries no data. It registers a new worker and requests the current parameters.
        """
        worker = update.worker
        if update.number == 0:
            others = [clock for other, clock in self._clocks.items() if other != worker]
            self._clocks[worker] = min(others, default=0)  # start a new worker level with the slowest one
            self._living[worker] = now
            self._settled.append(update)
            return
        self._times.append(now - self._living.get(worker, now))
        if worker in self._clocks:  # the worker may have failed after sending this update
            self._clocks[worker] += 1
        self._arrived.append(update)

    def lose(self, worker: int) -> None:
        """Stop waiting for a failed worker. Updates that it has already sent can still be merged."""
        self._living.pop(worker, None)
        self._clocks.pop(worker, None)

    def next(self, version: int, now: float) -> ServerDecision | None:
        """Return which pending worker updates to merge and which to reply to at time `now`, or None to keep waiting."""
        weights = self._merge.decide(MergeState(self._arrived, self._living, version, self._times), now)
        merged = weights if isinstance(weights, dict) else {}
        old = [each for each in self._arrived if not self._merge.counts(each, version)]
        self._settled += [*merged, *old]
        self._arrived = [each for each in self._arrived if each not in merged and each not in old]
        answered = self._released(now)
        if not (merged or answered):
            return None
        return ServerDecision(
            {each[:2]: weight for each, weight in merged.items()}, tuple(each[:2] for each in answered)
        )

    def _released(self, now: float) -> list[Arrival]:
        """Remove and return the updates that the server may now reply to, which lets their workers continue.

        An update qualifies once it has been merged or dropped, unless its worker is too far ahead of the slowest
        worker.
        """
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
