"""Reductions that add in the canonical order, so that the bits of an element depend only on the ranks' values.

The canonical order splits the ranks at the largest power of two below their number, reduces each side in the same way,
and combines the two results. Every step here adds at most one value to a chunk, so all executors give the same bits.

Only a NaN's payload may vary. For `algorithm="reproducible"`, the cost model chooses among the variants of `build`.

"reproducible" ignores selection tables and refuses codecs. It is fastest if each node has consecutive ranks, and their
number is a multiple of a large power of two.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cache

import numpy as np

from hpcdist.algorithms import binary_blocks, tree
from hpcdist.schedule.algebra import merge_rows, mirror, pipelined, place, then
from hpcdist.schedule.ir import Ints, Rows, Schedule, Step, reduce_scatter_to

REPRODUCIBLE = "reproducible"
VARIANTS = EXCHANGE, TREE, BLOCKS = "exchange", "tree", "blocks"


def _exchange(size: int, distance: int) -> Step:
    """Return the step in which each rank adds the sum of the neighboring block of `distance` ranks, if there is one."""
    rank = np.arange(size)
    first = (rank ^ distance) & -distance
    rank, first = rank[first < size], first[first < size]
    return Step.of(Rows.of(first + rank % np.minimum(distance, size - first), rank, 0, reduce=True))


def exchange(size: int) -> Schedule:
    """Build recursive doubling without its fold, which would change the order.

    Steps: ceil(log2(size)). Each rank receives nbytes per step, but those of a short last block send to several others.
    """
    return Schedule(EXCHANGE, size, 1, tuple(_exchange(size, 1 << k) for k in range((size - 1).bit_length())))


def _delivered(schedule: Schedule, owner: Ints) -> Schedule:
    """Extend a reduction so that rank `owner[c]` ends with chunk c. There are at least as many owners as chunks."""
    chunks = len(owner)
    schedule = place(schedule, (np.arange(schedule.chunks + 1) * chunks // schedule.chunks).tolist(), chunks)
    holder = owner if schedule.contract.owner is None else schedule.contract.owner
    rows = merge_rows(Rows.of(holder, owner, np.arange(chunks), reduce=False).select(holder != owner))
    return replace(schedule, steps=(*schedule.steps, *[Step.of(rows)] * bool(rows)), contract=reduce_scatter_to(owner))


def _declared_local(step: Step, nodes: Ints) -> Step:
    """Return `step`, declared local if none of its transfers leaves a node."""
    rows = step.rows()
    if (nodes[rows.src] != nodes[rows.dst]).any():
        return step

    @cache
    def on_node(node: int) -> Rows:
        return rows.select(nodes[rows.src] == node)

    return Step(lambda rank: rows if rank is None else on_node(int(nodes[rank])), is_local=True)


def build(collective: str, name: str, size: int, topology: Sequence[int] | None = None, root: int = 0) -> Schedule:
    """Build a schedule that adds in the canonical order.

    Args:
        collective: "allreduce", "reduce" or "reduce_scatter".
        name: "reproducible:exchange" has the fewest steps, "reproducible:tree" the fewest messages, and
            "reproducible:blocks" the fewest bytes per rank. "reproducible:blocks+PIECES" pipelines an all-reduce, so
            that no link is idle while the blocks pass sums to each other. "reproducible" stands for blocks here.
        size: Number of ranks.
        topology: The node of each rank. It decides only which steps may use shared memory.
        root: The root of a reduce.

    Raises:
        ValueError: If the collective or the name is not one of these.
    """
    if collective not in ("allreduce", "reduce", "reduce_scatter"):
        raise ValueError(f"{name} is for reductions; {collective} only moves data, so use auto")
    variant, plus, pieces = (name.partition(":")[2] or BLOCKS).partition("+")
    if variant not in VARIANTS or (plus and not (pieces.isdecimal() and collective == "allreduce")):
        raise ValueError(f"there is no {collective} algorithm {name!r}; the variants are {', '.join(VARIANTS)}")
    schedule = {EXCHANGE: exchange, TREE: tree.scatter_reduce, BLOCKS: binary_blocks.scatter_reduce}[variant](size)
    if collective != "allreduce":
        schedule = _delivered(schedule, np.full(schedule.chunks, root) if collective == "reduce" else np.arange(size))
    elif variant != EXCHANGE:
        schedule = pipelined(then(schedule, mirror(schedule)), int(pieces or 1))
    if topology is not None and 1 < len(set(topology)) < size:
        nodes = np.array(topology)
        schedule = replace(schedule, steps=tuple(_declared_local(step, nodes) for step in schedule.steps))
    return replace(schedule, name=name)
