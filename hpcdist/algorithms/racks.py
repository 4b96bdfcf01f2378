"""Schedules for ranks in several racks, whose uplinks may be the bottleneck.

`in_rack_order` only renumbers the ranks, so that neighbors share a rack. The other schedules have two levels. In each
rack, one rank *holds* each chunk, and each chunk has a *home* rack. The ranks of a rack reduce-scatter the chunks to
their holders, and the holders reduce-scatter them to their homes; the all-gather goes back through both levels. A chunk
thus passes each uplink at most once per phase, which is the least possible.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, lru_cache

import numpy as np

from hpcdist.schedule.algebra import merge_rows, merge_steps, relabel
from hpcdist.schedule.ir import ALLREDUCE, Contract, Ints, Rows, Schedule, Step, each_chunk
from hpcdist.util.host.placement import numbered

Phase = Callable[[int], Schedule]  # builds a reduce-scatter or an all-gather in which rank c owns chunk c
Holder = Callable[[Ints, Ints], Ints]  # from racks and chunks to the holders' numbers within those racks


class Groups:
    """The indices of an array of labels, sorted by label.

    Attributes:
        order: The indices.
        sizes: The number of indices with each label.
        first: The place in `order` at which each label starts, followed by the total.
    """

    def __init__(self, labels: Ints, count: int = 0) -> None:
        self.order = np.argsort(labels, kind="stable")
        self.sizes = np.bincount(labels, minlength=count)
        self.first = np.append(0, np.cumsum(self.sizes))

    def expand(self, rows: Rows) -> tuple[Rows, Ints]:
        """Take the chunks of `rows` as labels. Return a row for each index with such a label, and those indices."""
        start = self.first[rows.src_chunk]
        row, offset = each_chunk(self.first[rows.src_chunk + rows.count] - start)
        index = self.order[start[row] + offset]
        ascending = np.lexsort((index, row))
        return rows.select(row[ascending]), index[ascending]


def _two_levels(racks: Groups, rack_of: Ints, holder: Holder, home: Ints, phase: Phase) -> list[tuple[Step, ...]]:
    """Return the steps of `phase` within the racks, and its steps between them."""
    homes, chunks = Groups(home, len(racks.sizes)), np.arange(len(home))
    place = np.argsort(racks.order) - racks.first[rack_of]  # of each rank in its rack
    inside = {size: phase(size).steps for size in set(racks.sizes.tolist())}

    @cache
    def held(rack: int) -> Groups:
        return Groups(holder(np.array(rack), chunks), racks.sizes[rack])

    def within(number: int) -> Step:
        def of_rack(rack: int, member: int | None) -> Rows:
            rows, chunk = held(rack).expand(inside[racks.sizes[rack]][number].make(member))
            ranks = racks.order[racks.first[rack] :]
            return merge_rows(Rows.of(ranks[rows.src], ranks[rows.dst], chunk, reduce=rows.reduce))

        @lru_cache(maxsize=1)
        def make(rank: int | None) -> Rows:
            asked = enumerate([None] * len(racks.sizes)) if rank is None else [(int(rack_of[rank]), int(place[rank]))]
            return Rows.concatenate(
                [of_rack(rack, member) for rack, member in asked if number < len(inside[racks.sizes[rack]])]
            )

        return Step(make)

    def between(step: Step) -> Step:
        @lru_cache(maxsize=1)
        def make(rank: int | None) -> Rows:
            rows, chunk = homes.expand(step.make(None if rank is None else int(rack_of[rank])))
            src, dst = (racks.order[racks.first[rack] + holder(rack, chunk)] for rack in (rows.src, rows.dst))
            rows = Rows.of(src, dst, chunk, reduce=rows.reduce)
            return merge_rows(rows if rank is None else rows.select((src == rank) | (dst == rank)))

        return Step(make)

    longest = max(map(len, inside.values()))
    return [tuple(map(within, range(longest))), tuple(map(between, phase(len(racks.sizes)).steps))]


def allreduce(racks: Sequence[int], reduce_scatter: Phase, allgather: Phase) -> Schedule:
    """Build a two-level all-reduce. Every rack is the home of an equal share, whatever its size.

    Steps: those of both phases for the largest rack, and for the number of racks R.
    Bytes sent: 2 (R - 1) / R * nbytes through each uplink, and about (2 - 2 / (R k)) * nbytes by a rank in a rack of k.

    Args:
        racks: The rack of each rank.
        reduce_scatter: The first phase, at both levels.
        allgather: The second phase.
    """
    rack_of = np.array(numbered(racks), np.int64)
    groups = Groups(rack_of)
    chunks = len(groups.sizes) * int(groups.sizes.max())

    def holder(rack: Ints, chunk: Ints) -> Ints:
        return np.asarray(chunk * groups.sizes[rack] // chunks)

    layout = groups, rack_of, holder, np.arange(chunks) % len(groups.sizes)
    up, across = _two_levels(*layout, reduce_scatter)
    down, back = _two_levels(*layout, allgather)
    return Schedule("racks", len(rack_of), chunks, (*up, *across, *back, *down), ALLREDUCE)


def one_phase(racks: Sequence[int], phase: Phase) -> Schedule:
    """Build a two-level reduce-scatter or all-gather, as `phase` is one. Rank c holds chunk c in its home rack."""
    rack_of = np.array(numbered(racks), np.int64)
    groups, size = Groups(rack_of), len(rack_of)
    position = np.argsort(groups.order)

    def holder(rack: Ints, chunk: Ints) -> Ints:
        return np.asarray((position[chunk] - groups.first[rack]) % groups.sizes[rack])

    within, between = _two_levels(groups, rack_of, holder, rack_of, phase)
    kind = phase(1).contract.kind
    steps = (*within, *between) if kind == "reduce_scatter" else (*between, *within)
    return Schedule("racks", size, size, steps, Contract(kind, np.arange(size)))


def _with_chunks(step: Step, chunks: Ints) -> Step:
    """Return `step` for another numbering, in which chunk c is `chunks[c]`."""

    def make(rank: int | None) -> Rows:
        rows = step.make(rank)
        row, offset = each_chunk(rows.count)
        chunk = chunks[rows.src_chunk[row] + offset]
        return merge_rows(Rows.of(rows.src[row], rows.dst[row], chunk, reduce=rows.reduce[row]))

    return Step(make)


def interleaved(schedule: Schedule, pieces: int) -> Schedule:
    """Cut each chunk of a reduce-scatter or all-gather into pieces, which start one step after each other."""
    if pieces == 1 or not schedule.steps:
        return schedule
    idle = Step(lambda rank: Rows.concatenate([]))
    firsts = np.arange(schedule.chunks) * pieces
    parts = [
        (*[idle] * piece, *(_with_chunks(step, firsts + piece) for step in schedule.steps)) for piece in range(pieces)
    ]
    contract = replace(schedule.contract, owner=np.repeat(schedule.contract.owner, pieces))
    return replace(schedule, chunks=schedule.chunks * pieces, steps=merge_steps(parts), contract=contract)


def rack_order(racks: Sequence[int], nodes: Sequence[int]) -> Ints:
    """Return the ranks, sorted by rack and then by node."""
    return np.lexsort((numbered(nodes), numbered(racks)))


def in_rack_order(schedule: Schedule, order: Ints) -> Schedule:
    """Return `schedule` with rank `order[i]` in the place of rank i. If rank c owns chunk c, that stays so."""
    moved = relabel(schedule, order.tolist(), schedule.size)
    if schedule.contract.owner is None:
        return moved
    return replace(moved, steps=tuple(_with_chunks(step, order) for step in moved.steps), contract=schedule.contract)


def uplink_load(schedule: Schedule, racks: Sequence[int]) -> float:
    """Return the array sizes that `schedule` sends through the busiest direction of any rack's uplink."""
    rack_of = np.array(numbered(racks))
    loads = np.zeros((2, rack_of.max() + 1))
    for step in schedule.steps:
        rows = step.rows()
        rows = rows.select(rack_of[rows.src] != rack_of[rows.dst])
        for load, end in zip(loads, (rows.src, rows.dst), strict=True):
            load += np.bincount(rack_of[end], rows.count, len(load))
    return float(loads.max()) / schedule.chunks
