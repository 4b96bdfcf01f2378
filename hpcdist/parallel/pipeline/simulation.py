"""Plays a pipeline schedule in virtual time: how long it takes, how long ranks wait, how much they have to keep.

A rank can follow its order strictly, or take it as a hint: what comes first in it among all that is ready. Then it may
run ahead only as far as all that is left still fits into its memory when it is done in order. So the first action that
is left, of all ranks together, can always be done next, and no two ranks can wait for each other.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf
from statistics import fmean
from typing import NamedTuple

from hpcdist.errors import ScheduleError
from hpcdist.parallel.pipeline.order import BACKWARD, FORWARD, INPUT, WEIGHT, Action, Cell, Order, row_of, text_of


class Costs(NamedTuple):
    """What a rank's part of the model takes for a micro-batch, in any unit of time.

    Attributes:
        forward: Its forward pass.
        input: The gradient by its input.
        weight: The gradient by its weights.
        transfer: From a rank to the next, while both go on.
        both: A forward and a backward pass at the same time; their sum if None.
    """

    forward: float = 1.0
    input: float = 1.0
    weight: float = 1.0
    transfer: float = 0.0
    both: float | None = None

    @property
    def whole(self) -> float:
        """All that a rank computes for a micro-batch."""
        return self.forward + self.input + self.weight

    def of(self, cell: Cell) -> float:
        """A cell, were it of the whole part of a rank."""
        if len(cell) == 2 and self.both is not None:
            return self.both
        backward = self.input + self.weight
        each = {FORWARD: self.forward, BACKWARD: backward, INPUT: self.input, WEIGHT: self.weight}
        return sum(each[action.kind] for action in cell)


UNIT = Costs()


class Span(NamedTuple):
    """A cell, done by a rank from `start` to `end`."""

    rank: int
    cell: Cell
    start: float
    end: float


@dataclass(frozen=True)
class Played:
    """What became of it.

    Attributes:
        spans: In the order of their starts.
        seconds: When the last rank is done, in the unit of the costs.
        bubble: The part of that in which a rank waits, the mean over ranks.
        peaks: For each rank, the most micro-batches that it keeps activations of, as parts of all that it computes.
    """

    spans: tuple[Span, ...]
    seconds: float
    bubble: float
    peaks: tuple[float, ...]


class Kept(NamedTuple):
    """A cell, and how many activations more a rank keeps while it runs, and once it has ended."""

    cell: Cell
    more: int
    change: int

    @classmethod
    def of(cls, cell: Cell) -> Kept:
        """Forward passes begin to keep them, until the gradients by the weights are there."""
        kinds = [action.kind for action in cell]
        more = kinds.count(FORWARD)
        return cls(cell, more, more - kinds.count(BACKWARD) - kinds.count(WEIGHT))


def most_kept(cells: Iterable[Cell]) -> int:
    """The most activations that a rank keeps, each of a micro-batch and a stage."""
    now = most = 0
    for _, more, change in map(Kept.of, cells):
        most, now = max(most, now + more), now + change
    return most


class Agenda:
    """What a rank has still to do.

    Args:
        order: Of all ranks.
        rank: Whose.
        room: For how many more micro-batches than the order wants it has memory; None to follow it strictly.

    Attributes:
        left: In its order.
        peak: The most activations that it has kept so far.
    """

    def __init__(self, order: Order, rank: int, room: int | None) -> None:
        cells, self.strict = order.rows[rank], room is None
        apart = cells if room is None else row_of([action for cell in cells for action in cell])
        self.left = [*map(Kept.of, apart)]
        self.room = most_kept(cells) + (room or 0) * (order.depth // len(order.rows))
        self.now = self.peak = 0

    def take(self, ready: Callable[[Action], bool]) -> Cell | None:
        """What it does next, if there is anything."""
        place = self._next(ready)
        if place is None:
            return None
        cell, more, change = self.left.pop(place)
        self.peak, self.now = max(self.peak, self.now + more), self.now + change
        return cell

    def _next(self, ready: Callable[[Action], bool]) -> int | None:
        """Its place; that of a gradient by weights, which no other rank needs, only if there is nothing else."""
        most = now = self.now  # with all that comes before the one that is looked at
        weights = None
        for place, (cell, more, change) in enumerate(self.left[:1] if self.strict else self.left):
            if self.now + more <= self.room >= most + change and all(map(ready, cell)):
                if self.strict or cell[0].kind != WEIGHT:
                    return place
                weights = place if weights is None else weights
            most, now = max(most, now + more), now + change
        return weights


def simulate(
    order: Order,
    costs: Costs = UNIT,
    *,
    room: int | None = None,
    jitter: Callable[[Action], float] = lambda action: 1.0,
) -> Played:
    """Play it.

    Args:
        order: What to play.
        costs: How long things take.
        room: For how many more micro-batches than the order itself wants a rank has memory, so that the order can be a
            hint; None to follow it strictly.
        jitter: By what the time of an action is multiplied.

    Raises:
        ScheduleError: the ranks wait for each other for ever; says who for what.
    """
    share = len(order.rows) / order.depth  # of a rank's part, which a stage is
    home = order.rank_of
    needs = {
        action: [(need, costs.transfer * (home[need.stage] != rank)) for need in order.needs(action)]
        for rank, row in enumerate(order.rows)
        for cell in row
        for action in cell
    }
    ranks = [Agenda(order, rank, room) for rank in range(len(order.rows))]
    free = [0.0] * len(ranks)  # since when, or from when on
    ends: dict[Action, float] = {}
    spans: list[Span] = []
    looks = [(0.0, number) for number in range(len(ranks))]  # when a rank may find something to do

    def ready(action: Action, now: float) -> bool:
        return all(ends.get(need, inf) + late <= now for need, late in needs[action])

    while looks:
        now, number = heapq.heappop(looks)
        rank = ranks[number]
        if free[number] > now:
            continue
        cell = rank.take(partial(ready, now=now))
        if cell is None:
            continue
        end = free[number] = now + costs.of(cell) * share * fmean(map(jitter, cell))
        spans.append(Span(number, cell, now, end))
        heapq.heappush(looks, (end, number))
        for action in cell:
            ends[action] = end
            for neighbour in {home.get(action.stage + hop, number) for hop in (-1, 1)} - {number}:
                heapq.heappush(looks, (end + costs.transfer, neighbour))
    if any(rank.left for rank in ranks):
        raise ScheduleError(f"{order.name}: the ranks wait for each other: {_who_waits(order, ranks, ends)}.")
    seconds = max(free)
    busy = sum(span.end - span.start for span in spans) / len(ranks)
    bubble = 1 - busy / seconds if seconds else 0.0
    return Played(tuple(spans), seconds, bubble, tuple(rank.peak * share for rank in ranks))


def _who_waits(order: Order, ranks: Sequence[Agenda], ends: dict[Action, float]) -> str:
    """Of each rank that is not done, what it is at and what that needs."""
    waits = []
    for number, rank in enumerate(ranks):
        if rank.left:
            cell = rank.left[0].cell
            missing = [str(need) for action in cell for need in order.needs(action) if need not in ends]
            waits.append(f"rank {number} with {text_of(cell)} for {', '.join(missing) or 'memory'}")
    return "; ".join(waits)
