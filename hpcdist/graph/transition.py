"""Resharding: builds and verifies the schedule that moves an array from one layout to another."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from hpcdist import algorithms
from hpcdist.schedule.algebra import place, relabel
from hpcdist.schedule.chunk_map import ChunkMap, HeldChunks
from hpcdist.schedule.ir import Contract, Rows, Schedule, Step
from hpcdist.schedule.layout import Layout, near_equal
from hpcdist.schedule.verify import verify

MAX_MATERIALIZED_RANKS = 64  # up to this number of ranks, the transfers of each step are generated once and stored


@dataclass(frozen=True, eq=False)
class Transition:
    """A verified schedule that redistributes an array from one layout (assignment of rows to ranks) to another.

    Attributes:
        before: The source layout.
        after: The target layout.
        ranks: The participating ranks. The schedule refers to them by their index in this tuple.
        schedule: The transfers of each step.
        cuts: The first row of each chunk, followed by the total number of rows. A chunk may be empty.
    """

    before: Layout
    after: Layout
    ranks: tuple[int, ...]
    schedule: Schedule
    cuts: tuple[int, ...]

    @property
    def whole(self) -> bool:
        """Whether each rank needs a workspace for the whole array, not just for the rows it holds before and after."""
        return not self.schedule.input_chunks

    def chunk_map(self, rank: int, row: int = 1) -> ChunkMap:
        """Return the location of each chunk in a rank's memory.

        That memory holds the rank's rows in the target layout, followed by its rows in the source layout. If `whole` is
        true, it holds the whole array instead.

        Args:
            rank: One of `ranks`.
            row: Number of elements per row.
        """
        cuts = tuple(cut * row for cut in self.cuts)
        if self.whole:
            return ChunkMap(self.schedule.chunks, cuts[-1], starts=cuts[:-1])
        counts = [layout.rows(rank) * row for layout in (self.after, self.before)]
        places = np.zeros((2, self.schedule.chunks), np.int64)
        for layout, part, first in ((self.after, places[0], 0), (self.before, places[1], counts[0])):
            for at, piece in layout.held(rank):
                inside = _chunks_of(self.cuts, piece.start, piece.stop)
                part[inside] = first + (np.array(self.cuts[:-1])[inside] - piece.start + at) * row
        chunks = self.schedule.chunks
        return HeldChunks(chunks, counts[0], chunks, counts[1], places=tuple(places.ravel().tolist()), cuts=cuts)


@lru_cache(maxsize=4096)
def transition(before: Layout, after: Layout, algorithm: str = "ring", apart: bool = False) -> Transition:
    """Build and verify the schedule that moves an array from one layout to another.

    All-reduce, reduce-scatter and all-gather use the named algorithm. Other moves send rows directly to their
    destination, in exactly as many steps as the busiest rank sends or receives messages; an all-to-all becomes the
    pairwise exchange. A partial sum with any other target layout is first reduce-scattered over its source ranks. If
    replicating would make one rank send more than the whole array, the array is scattered and then all-gathered.

    Args:
        before: The source layout. If several ranks hold a row, the least loaded one sends it.
        after: The target layout, on the same or on other ranks.
        algorithm: One of `algorithms.ALLREDUCE`. If the move needs a reduce-scatter or an all-gather, the algorithm
            must provide that phase.
        apart: Send each row directly to its destination in a separate message.

    Raises:
        ValueError: If the layouts differ in length, no rank holds a required row, `after` is partial, or the algorithm
            does not support the number of ranks.
    """
    if before.length != after.length:
        raise ValueError(
            f"layouts must have the same number of rows, got {before.length} and {after.length}: {before} to {after}."
        )
    if after.partial:
        raise ValueError(f"the target layout must not be a partial sum: {before} to {after}.")
    ranks = tuple(sorted({*before.ranks, *after.ranks}))
    builtin = None if apart else _collective(before, after, algorithm)
    cuts, schedule = builtin or _general(before, after, ranks, algorithm, apart)
    holders = tuple(_holders(layout, ranks, cuts) for layout in (before, after))
    contract = Contract("sum" if before.partial else "move", holders=holders)
    steps = (
        [Step.of(step.rows()) for step in schedule.steps] if len(ranks) <= MAX_MATERIALIZED_RANKS else schedule.steps
    )
    schedule = replace(schedule, steps=steps, contract=contract, alike=schedule.alike and len(ranks) == schedule.size)
    verify(schedule)
    return Transition(before, after, ranks, schedule, tuple(cuts))


def _collective(before: Layout, after: Layout, algorithm: str) -> tuple[Sequence[int], Schedule] | None:
    """Return (chunk boundaries, schedule) if one standard collective changes layout `before` to `after`, else None.

    The candidates are all-reduce, reduce-scatter and all-gather.
    """
    size = len(before.ranks)
    if before.ranks != after.ranks:
        return None
    to_all = _is_replicated(after)
    if before.partial and to_all:
        schedule = algorithms.allreduce(algorithm, size)
        return near_equal(before.length, schedule.chunks), schedule
    parted = after if before.partial else before
    order = _one_part_each(parted)
    if order is None or not (before.partial or to_all):
        return None
    named = algorithms.reduce_scatter if before.partial else algorithms.allgather
    starts = sorted(piece.start for piece in parted.pieces)
    return [*starts, before.length], relabel(named(algorithm, size), order, size)


def _is_replicated(layout: Layout) -> bool:
    """Return whether every rank of `layout` holds the whole array."""
    return len(layout.pieces) == len(layout.ranks) and all(piece[1:] == (0, layout.length) for piece in layout.pieces)


def _one_part_each(layout: Layout) -> list[int] | None:
    """Return the rank indices in shard order if `layout` partitions the array into one shard per rank, else None."""
    pieces = sorted(layout.pieces, key=lambda piece: piece[1:])
    ends = [0, *(piece.stop for piece in pieces)]
    if len(pieces) != len(layout.ranks) or [piece.start for piece in pieces] != ends[:-1] or ends[-1] != layout.length:
        return None
    return [layout.ranks.index(piece.rank) for piece in pieces]


def _general(
    before: Layout, after: Layout, ranks: tuple[int, ...], algorithm: str, apart: bool
) -> tuple[Sequence[int], Schedule]:
    """Return (chunk boundaries, schedule) for a layout change that is not a single standard collective.

    Rows are sent point to point, after a reduce-scatter and before an all-gather where needed.
    """
    length, name = before.length, f"{len(before.ranks)} to {len(after.ranks)} ranks"
    scattered, gathered = (Layout.sharded(length, layout.ranks) for layout in (before, after))
    here = scattered if before.partial else before
    gathers = not apart and _is_replicated(after) and _most_sent(here, after) > length
    if not (before.partial or gathers):
        cuts = sorted({*before.cuts(), *after.cuts()} | {*range(length if apart else 0)})
        cuts = cuts if len(cuts) > 1 else [0, 0]
        chunks = len(cuts) - 1
        steps = _moves(_runs(before, after, 1 if apart else length), ranks, cuts, chunks)
        return cuts, Schedule(name, len(ranks), chunks, steps, input_chunks=chunks)
    parts = [near_equal(length, len(layout.ranks)) for layout in (before, after)]
    both = (Counter(parts[0]) if before.partial else Counter()) | (Counter(parts[1]) if gathers else Counter())
    cuts = sorted((both | Counter({*before.cuts(), *after.cuts()})).elements())

    def phase(schedule: Schedule, layout: Layout, ends: Sequence[int]) -> Sequence[Step]:
        """Return the steps of `schedule`, run by the ranks of `layout` on the shards with row boundaries `ends`."""
        at = [cuts.index(end) + ends[:number].count(end) for number, end in enumerate(ends)]
        members = [ranks.index(rank) for rank in layout.ranks]
        return place(relabel(schedule, members, len(ranks)), at, len(cuts) - 1).steps

    steps = []
    if before.partial:
        steps += phase(algorithms.reduce_scatter(algorithm, len(before.ranks)), before, parts[0])
    steps += _moves(_runs(here, gathered if gathers else after, length), ranks, cuts, 0)
    if gathers:
        steps += phase(algorithms.allgather(algorithm, len(after.ranks)), after, parts[1])
    return cuts, Schedule(f"{name} by {algorithm}", len(ranks), len(cuts) - 1, steps)


def _most_sent(before: Layout, after: Layout) -> int:
    """Return how many rows the busiest rank would send to change layout `before` to `after` point to point."""
    sent = Counter(dict.fromkeys(before.ranks, 0))
    for src, dst, start, stop in _runs(before, after, before.length):
        sent[src] += (stop - start) * (src != dst)
    return max(sent.values())


def _moves(
    runs: Sequence[tuple[int, int, int, int]], ranks: tuple[int, ...], cuts: Sequence[int], source: int
) -> list[Step]:
    """Arrange direct messages into steps in which each rank sends and receives at most one message.

    Args:
        runs: The (sender, receiver, start row, stop row) of each message.
        ranks: All participating ranks.
        cuts: The first row of each chunk, followed by the total number of rows.
        source: The index of the first source chunk: that of the input buffer, or 0 for a move within one buffer.
    """
    places = {rank: place for place, rank in enumerate(ranks)}
    moved = [(places[src], places[dst], *np.searchsorted(cuts, ends, "right") - 1) for src, dst, *ends in runs]
    size = len(ranks)
    messages = sorted((row for row in moved if row[0] != row[1]), key=lambda row: ((row[1] - row[0]) % size, *row))
    rounds = rounds_of([(src, dst) for src, dst, *_ in messages])
    copies = [row for row in moved if row[0] == row[1]] if source else []
    steps = []
    for number in range(max(rounds, default=-1 + bool(copies)) + 1):
        rows = [row for row, its in zip(messages, rounds, strict=True) if its == number]
        src, dst, first, end = np.array((copies if number == 0 else []) + rows, np.int64).T
        steps.append(Step.of(Rows.of(src, dst, source + first, reduce=False, count=end - first, dst_chunk=first)))
    return steps


def _runs(before: Layout, after: Layout, most: int) -> list[tuple[int, int, int, int]]:
    """List the messages that change layout `before` to `after`, as (sender, receiver, start row, stop row).

    Each message is the longest range that is contiguous on both ranks, up to `most` rows.

    Raises:
        ValueError: If no rank holds a required row.
    """
    held = np.array(before.pieces, np.int64).reshape(-1, 3)
    holder, starts, stops = held.T
    load = np.zeros(1 + max((*before.ranks, *after.ranks), default=0), np.int64)
    runs = []
    for rank, start, stop in after.pieces:
        own = held[holder == rank]
        while start < stop:
            have = np.flatnonzero((starts <= start) & (start < stops))
            if not len(have):
                raise ValueError(f"no rank holds row {start}, which rank {rank} needs: {before} to {after}.")
            mine = have[holder[have] == rank]
            chosen = mine[0] if len(mine) else have[np.argmin(load[holder[have]])]
            soon = [begin for begin in own[:, 1].tolist() if begin > start]  # starts of the rank's own rows
            end = min(stop, int(stops[chosen]), start + most, *soon)
            runs.append((int(holder[chosen]), rank, start, end))
            load[holder[chosen]] += 0 if len(mine) else end - start
            start = end
    return runs


def _chunks_of(cuts: Sequence[int], start: int, stop: int) -> NDArray[np.bool_]:
    """Return a mask of the non-empty chunks within rows `start` to `stop`, given the chunk boundaries `cuts`."""
    begins, ends = np.array(cuts[:-1]), np.array(cuts[1:])
    return (begins >= start) & (ends <= stop) & (begins < ends)


def _holders(layout: Layout, ranks: tuple[int, ...], cuts: Sequence[int]) -> NDArray[np.bool_]:
    """Return a [rank, chunk] mask of the chunks that each rank holds in `layout`."""
    holds = np.zeros((len(ranks), len(cuts) - 1), bool)
    for rank, start, stop in layout.pieces:
        holds[ranks.index(rank)] |= _chunks_of(cuts, start, stop)
    return holds


End = tuple[str, int]  # a rank as a sender, or as a receiver


def rounds_of(messages: Sequence[tuple[int, int]]) -> list[int]:
    """Assign a round to each (sender, receiver) message, so that no rank sends or receives twice in a round.

    The number of rounds equals the message count of the busiest sender or receiver, which suffices to edge-colour a
    bipartite graph (Kőnig 1916). If the endpoints of an edge have no free colour in common, two colours are swapped
    along an alternating path.
    """
    at: dict[End, dict[int, int]] = defaultdict(dict)  # endpoint -> round -> message
    ends = [(("sends", src), ("receives", dst)) for src, dst in messages]
    rounds = [0] * len(messages)

    def put(message: int, number: int) -> None:
        rounds[message] = number
        for end in ends[message]:
            at[end][number] = message

    for message, (sender, receiver) in enumerate(ends):
        free, other = _first_free(at[sender]), _first_free(at[receiver])
        path, end, number = [], receiver, free
        while free != other and number in at[end]:
            path.append(at[end][number])
            end = next(endpoint for endpoint in ends[path[-1]] if endpoint != end)
            number = free + other - number
        for edge in path:
            for end in ends[edge]:
                del at[end][rounds[edge]]
        for edge in path:
            put(edge, free + other - rounds[edge])
        put(message, free)
    return rounds


def _first_free(taken: dict[int, int]) -> int:
    """Return the lowest round number that is not a key of `taken`."""
    return next(number for number in range(len(taken) + 1) if number not in taken)
