"""Schedules of every collective that follow the levels of the machine: caches, sockets and nodes.

The array is divided into *slots*. In each group of a level, one rank *holds* each slot: it collects the slot from the
holders in the groups below, or hands it down to them. The holders for a whole node are its *leaders*, and only they use
the network. One slot gives a tree, which has the fewest flags and messages. One slot per rank gives a reduce-scatter
at each level, in which all ranks and all NICs work. Either way, a byte crosses each boundary about once per direction.

Sources: Graham and Shipman, EuroPVM/MPI 2008; Bayatpour et al., Scalable reduction collectives with data
partitioning-based multi-leader design, SC 2017.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import lru_cache

import numpy as np

from hpcdist.schedule.algebra import backwards, merge_rows, mirror, not_into
from hpcdist.schedule.hierarchy import Hierarchy, Levels, groups_of
from hpcdist.schedule.ir import (
    ALLTOALL,
    Contract,
    Ints,
    PairedRows,
    Rows,
    Schedule,
    Step,
    each_chunk,
    reduce_scatter_to,
)

MULTILEVEL = "multilevel"


@lru_cache(maxsize=64)
def _holders(levels: Levels, size: int, slots: int, favored: int | None) -> list[Ints]:
    """Return the holders on one node, as [neighbor, slot]: first the neighbor itself, and last the node's leader.

    The slot's number is read in mixed radix, with the most significant digit for the finest level, so that a rank holds
    consecutive slots there. Adding up the digits spreads even a few slots over all caches and sockets.
    """
    slot = np.arange(slots)
    holders, turn, width = [np.repeat(np.arange(size)[:, None], slots, axis=1)], 0 * slot, 1
    for labels, groups in zip((*levels, (0,) * size), groups_of(levels, size), strict=True):
        radix = max(map(len, groups))
        width *= radix
        turn = turn + slot * width // slots % radix
        holder = np.array([holders[-1][np.array(group)[turn % len(group)], slot] for group in groups])
        if favored is not None:
            holder[labels[favored]] = favored
        holders.append(holder[[*labels]])
    return holders


class Slots:
    """The holders of `count` slots on all nodes, and the steps that move the slots. A single slot is held by `root`.

    Attributes:
        leaders: The leader for each [node, slot].
    """

    def __init__(self, hierarchy: Hierarchy, count: int, root: int = 0) -> None:
        self.hierarchy, self.count, self.root = hierarchy, count, root
        self._depth = 1 + max(len(levels) for _, levels in hierarchy.shapes)
        tops = np.array([_holders(levels, size, count, None)[-1][0] for size, levels in hierarchy.shapes])
        self.leaders = hierarchy.rank_at(np.arange(len(hierarchy.sizes))[:, None], tops[hierarchy.shape_of])
        if count == 1:
            self.leaders[hierarchy.nodes[root]] = root

    def _pairs(self, node: int, level: int) -> tuple[Ints, Ints]:
        """Return each neighbor's holders below and at `level`, as ranks by [neighbor, slot]."""
        ranks, levels = self.hierarchy.members(node), self.hierarchy.levels(node)
        has_root = self.count == 1 and self.hierarchy.nodes[self.root] == node
        holders = _holders(levels, len(ranks), self.count, int(ranks.searchsorted(self.root)) if has_root else None)
        below, above = (ranks[holders[min(depth, len(holders) - 1)]] for depth in (level, level + 1))
        return below, above

    def reducing(self, chunks: int) -> list[Step]:
        """Return the steps that sum up each slot on its leaders. The slots divide `chunks` chunks evenly."""
        cuts = np.arange(self.count + 1) * chunks // self.count

        def rows(node: int, level: int) -> Rows:
            below, above = self._pairs(node, level)
            sends = (below == self.hierarchy.members(node)[:, None]) & (below != above)
            slot = sends.nonzero()[1]
            return Rows.of(below[sends], above[sends], cuts[slot], count=np.diff(cuts)[slot], reduce=True)

        return [by_node(self.hierarchy, rows, level, is_local=True) for level in range(self._depth)]

    def gathering(self) -> list[Step]:
        """Return the steps that bring chunk r from rank r to its node's first leader."""

        def rows(node: int, level: int) -> Rows:
            below, above = self._pairs(node, level)
            return Rows.of(below[:, 0], above[:, 0], self.hierarchy.members(node), reduce=False)

        return [by_node(self.hierarchy, rows, level, is_local=True) for level in range(self._depth)]

    def _slot_of(self, chunk: Ints, chunks: int) -> Ints:
        return ((chunk + 1) * self.count - 1) // chunks

    def delivering(self, owner: Ints) -> Step:
        """Return the step in which the rank `owner[c]` gets chunk c from a leader of its node."""

        def rows(node: int, _: None) -> Rows:
            chunk = np.flatnonzero(self.hierarchy.nodes[owner] == node)
            return Rows.of(self.leaders[node, self._slot_of(chunk, len(owner))], owner[chunk], chunk, reduce=False)

        return by_node(self.hierarchy, rows, None, is_local=True)

    def on_rails(self, between: Schedule) -> list[Step]:
        """Return the steps in which each slot's leaders run `between` on it. The root's node acts as rank 0."""
        first, slot = int(self.hierarchy.nodes[self.root]), np.arange(self.count)[:, None]
        leaders = np.roll(self.leaders, -first, axis=0)

        def rows(node: int, step: Step) -> Rows:
            one = step.rows_of((node - first) % between.size)
            columns = leaders[one.src].T, leaders[one.dst].T, slot * between.chunks + one.src_chunk
            count, reduce = (np.tile(column, self.count) for column in (one.count, one.reduce))
            rows = Rows.of(*(column.ravel() for column in columns), count=count, reduce=reduce)
            return PairedRows.marking(rows, one.paired) if isinstance(one, PairedRows) else rows

        return [by_node(self.hierarchy, rows, step, False, step.pattern) for step in between.steps]

    def by_owner(self, between: Schedule) -> list[Step]:
        """Return the steps in which the leaders run `between`, whose chunk m stands for those of node m's ranks."""

        def rows(node: int, step: Step) -> Rows:
            parts = []
            for row in step.rows_of(node):
                chunk = np.sort(self.hierarchy.members(row.src_chunk, row.count))
                slot = self._slot_of(chunk, self.hierarchy.size)
                parts.append(
                    Rows.of(self.leaders[row.src, slot], self.leaders[row.dst, slot], chunk, reduce=row.reduce)
                )
            return Rows.concatenate(parts)

        return [by_node(self.hierarchy, rows, step, False, step.pattern) for step in between.steps]


def by_node(
    hierarchy: Hierarchy, rows_of: Callable[..., Rows], argument: object, is_local: bool, pattern: object = None
) -> Step:
    """Return a step whose transfers into and out of each node are `rows_of(node, argument)`, except for self-copies."""

    @lru_cache(maxsize=1)
    def of_node(node: int) -> Rows:
        rows = rows_of(node, argument)
        return merge_rows(rows.select((rows.src != rows.dst) | (rows.src_chunk != rows.dst_chunk)))

    def make(rank: int | None) -> Rows:
        if rank is not None:
            return of_node(int(hierarchy.nodes[rank]))
        parts = map(of_node, range(len(hierarchy.sizes)))
        return Rows.concatenate([rows.select(hierarchy.nodes[rows.src] == node) for node, rows in enumerate(parts)])

    return Step(make, pattern, is_local)


def _schedule(slots: Slots, between: Schedule, chunks: int, steps: Sequence[Step], contract: Contract) -> Schedule:
    outer = f"+{between.name.split()[0]}" * (between.size > 1)
    return Schedule(f"{MULTILEVEL}:{slots.count}{outer}", slots.hierarchy.size, chunks, tuple(steps), contract)


def is_multilevel(schedule: Schedule) -> bool:
    """Return whether this module has built `schedule`."""
    return schedule.name.startswith(MULTILEVEL)


def outer_of(schedule: Schedule) -> str:
    """Return the algorithm that a schedule of this module runs between nodes, or "" if it has none."""
    return schedule.name.partition("+")[2]


def allreduce(slots: Slots, between: Schedule) -> Schedule:
    """Build an all-reduce from `between`, an all-reduce for the number of nodes."""
    up = slots.reducing(chunks := slots.count * between.chunks)
    return _schedule(slots, between, chunks, [*up, *slots.on_rails(between), *backwards(up)], Contract("allreduce"))


def reduce(slots: Slots, between: Schedule) -> Schedule:
    """Build a reduce to `slots.root` from `between`, a reduce to rank 0 for the number of nodes."""
    owner = np.full(chunks := slots.count * between.chunks, slots.root)
    steps = [*slots.reducing(chunks), *slots.on_rails(between), *[slots.delivering(owner)] * (slots.count > 1)]
    return _schedule(slots, between, chunks, steps, reduce_scatter_to(owner))


def bcast(slots: Slots, between: Schedule) -> Schedule:
    """Build a broadcast by reversing `reduce`, without the transfers to the root or into its node."""
    nodes, schedule = slots.hierarchy.nodes, reduce(slots, between)
    is_root, is_near = np.arange(len(nodes)) == slots.root, nodes == nodes[slots.root]
    steps = tuple(not_into(step, is_root if step.is_local else is_near) for step in backwards(schedule.steps))
    return replace(mirror(schedule, schedule.name), steps=steps)


def reduce_scatter(slots: Slots, between: Schedule) -> Schedule:
    """Build a reduce-scatter from `between`, a reduce-scatter for the number of nodes in which rank m gets chunk m."""
    owner = np.arange(size := slots.hierarchy.size)
    steps = [*slots.reducing(size), *slots.by_owner(between), slots.delivering(owner)]
    return _schedule(slots, between, size, steps, reduce_scatter_to(owner))


def allgather(slots: Slots, between: Schedule) -> Schedule:
    """Build an all-gather by reversing `reduce_scatter`."""
    return mirror(schedule := reduce_scatter(slots, between), schedule.name)


def gather(slots: Slots, between: Schedule) -> Schedule:
    """Build a gather to `slots.root`, which holds the only slot, from `between`, a gather to the root's node."""
    size = slots.hierarchy.size
    contract = Contract("relocate", np.arange(size), destination=np.full(size, slots.root))
    return _schedule(slots, between, size, [*slots.gathering(), *slots.by_owner(between)], contract)


def scatter(slots: Slots, between: Schedule) -> Schedule:
    """Build a scatter by reversing `gather`."""
    schedule = gather(slots, between)
    contract = Contract("relocate", schedule.contract.destination, destination=schedule.contract.owner)
    return replace(schedule, steps=backwards(schedule.steps), contract=contract)


BY_COLLECTIVE = {
    function.__name__: function for function in (allreduce, reduce, bcast, reduce_scatter, allgather, gather, scatter)
}


def _pairs(first: Ints, second: Ints) -> tuple[Ints, Ints]:
    """Return every combination of an entry of `first` with one of `second`."""
    row, column = each_chunk(np.full(len(first), len(second)))
    return first[row], second[column]


def alltoall(hierarchy: Hierarchy) -> Schedule:
    """Build an all-to-all that sends every block straight to its rank: first within the nodes, then between them."""
    size, nodes = hierarchy.size, hierarchy.nodes

    def blocks(src: Ints, dst: Ints) -> Rows:
        return Rows.of(src, dst, size + dst, dst_chunk=src, reduce=False)

    def remote(rank: int | None) -> Rows:
        if rank is None:
            return blocks(*(nodes[:, None] != nodes).nonzero())
        others = np.flatnonzero(nodes != nodes[rank])
        return Rows.concatenate([blocks(np.array(rank), others), blocks(others, np.array(rank))])

    local = by_node(hierarchy, lambda node, _: blocks(*_pairs(*[hierarchy.members(node)] * 2)), None, is_local=True)
    return Schedule(f"{MULTILEVEL}:direct", size, size, (local, Step(remote)), ALLTOALL, input_chunks=size)


def has_rails(hierarchy: Hierarchy) -> bool:
    """Return whether all nodes have the same number of consecutive ranks."""
    return bool(
        (hierarchy.nodes == np.arange(hierarchy.size) // hierarchy.sizes[0]).all() and not np.ptp(hierarchy.sizes)
    )


def alltoall_on_rails(hierarchy: Hierarchy) -> Schedule:
    """Build an all-to-all of equal blocks in which a rank sends one message to each node; see `has_rails`.

    The message goes to the rank with the same number there, and holds the blocks for all ranks of that node. The ranks
    of each node then transpose what they have received.
    """
    size, width = hierarchy.size, int(hierarchy.sizes[0])

    def remote(node: int, _: None) -> Rows:
        ranks, starts = _pairs(hierarchy.members(node), np.delete(np.arange(0, size, width), node))
        src, dst = np.append(ranks, starts + ranks % width), np.append(starts + ranks % width, ranks)
        return Rows.of(src, dst, size + dst - dst % width, dst_chunk=src - src % width, count=width, reduce=False)

    def local(node: int, _: None) -> Rows:
        src, chunk = _pairs(hierarchy.members(node), np.arange(size))
        held, dst = chunk + size * (chunk // width == node), node * width + chunk % width
        return Rows.of(src, dst, held, dst_chunk=chunk - chunk % width + src % width, reduce=False)

    steps = by_node(hierarchy, remote, None, is_local=False), by_node(hierarchy, local, None, is_local=True)
    return Schedule(f"{MULTILEVEL}:rails", size, size, steps, ALLTOALL, input_chunks=size)
