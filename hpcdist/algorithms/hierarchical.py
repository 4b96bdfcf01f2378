"""Hierarchical all-reduce: intra-node reduce-scatter, inter-node all-reduce, then intra-node all-gather."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise

import numpy as np

from hpcdist.algorithms.direct import scatter_reduce as direct_scatter_reduce
from hpcdist.algorithms.halving_doubling import halving_doubling
from hpcdist.algorithms.ring import scatter_reduce as ring_scatter_reduce
from hpcdist.schedule.algebra import backwards, merge_steps, on_groups, pipelined, place
from hpcdist.schedule.ir import Ints, Schedule, Step
from hpcdist.schedule.layout import near_equal

FINEST = 1 << 10  # limit on the common multiple of the nodes' chunk counts; above it, chunks are slightly uneven
PIECES = 16  # default number of pieces of the pipelined variant


def members(topology: Sequence[int]) -> list[list[int]]:
    """Group ranks by node, given the node of each rank."""
    nodes: dict[int, list[int]] = {}
    for rank, node in enumerate(topology):
        nodes.setdefault(node, []).append(rank)
    return list(nodes.values())


def layered(topology: Sequence[int]) -> bool:
    """Return whether there are several nodes and at least one of them has several ranks.

    Otherwise the hierarchical all-reduce degenerates to its intra-node or its inter-node algorithm.
    """
    return 1 < len(set(topology)) < len(topology)


def _grid(chunks: Sequence[int]) -> int:
    """Return a number of equal slices of the buffer that suits all nodes, given each node's number of chunks.

    It is the least common multiple, so that every chunk consists of whole slices, unless that exceeds `FINEST`.
    """
    common = math.lcm(*chunks)
    return common if common <= FINEST else max(FINEST, 4 * max(chunks))


def _stretched(schedule: Schedule, chunks: int) -> Schedule:
    """Return `schedule` for a buffer split into `chunks` finer chunks; each original chunk covers several."""
    return place(schedule, near_equal(chunks, schedule.chunks), chunks)


def _runs(owners: Ints) -> list[tuple[int, int, list[int]]]:
    """Group consecutive slices of the buffer that have the same owning ranks, so that they can be reduced together.

    `owners[node, i]` is the rank on `node` that owns slice i. Returns (first slice, end slice, owning rank on each
    node) for each group.
    """
    changes = np.flatnonzero((owners[:, 1:] != owners[:, :-1]).any(axis=0)) + 1
    bounds = [0, *changes.tolist(), owners.shape[1]]
    return [(a, b, owners[:, a].tolist()) for a, b in pairwise(bounds)]


def hierarchical(
    size: int,
    topology: Sequence[int] | None = None,
    inner: Callable[[int], Schedule] = ring_scatter_reduce,
    outer: Callable[[int], Schedule] = halving_doubling,
) -> Schedule:
    """Build a two-level all-reduce: reduce-scatter within nodes, all-reduce across nodes, all-gather within nodes.

    After the first phase, each rank owns a part of its node's sum. The owners of each part, one per node, then
    all-reduce it, all parts concurrently. Nodes may differ in size, and ranks may be placed in any order. With
    `inner=tree.scatter_reduce`, this is the classic leader scheme: reduce, all-reduce among leaders, broadcast.

    Steps: 2 steps(inner) of the largest node + steps(outer) of the number of nodes.
    Bytes sent per rank, for N = 2**j nodes of k ranks with the defaults: 2 (k - 1) / k * nbytes within nodes and 2 (N -
    1) / (N k) * nbytes between nodes, in total 2 (Nk - 1) / (Nk) * nbytes.
    Source: the two-dimensional scheme of Mikami et al., arXiv 1811.05233, generalised to any shape.

    Args:
        size: Number of ranks.
        topology: The node of each rank. Default: all ranks on one node.
        inner: Builds the reduce-scatter within a node.
        outer: Builds the all-reduce between nodes.

    Raises:
        ValueError: If `topology` does not have `size` entries.
    """
    topology = [0] * size if topology is None else list(topology)
    if len(topology) != size:
        raise ValueError(f"the topology lists the nodes of {len(topology)} ranks, but there are {size}.")
    of_size: dict[int, list[list[int]]] = {}
    for ranks in members(topology):
        of_size.setdefault(len(ranks), []).append(ranks)
    nodes = sum(map(len, of_size.values()))
    inside = {length: inner(length) for length in of_size}
    parts = _grid([schedule.chunks for schedule in inside.values()])
    across = outer(nodes)
    chunks = parts * across.chunks

    reduces, owners = [], []
    for length, groups in of_size.items():
        one = _stretched(inside[length], parts)
        reduces.append(on_groups(_stretched(one, chunks), groups, size))
        owners.append(np.array(groups)[:, one.contract.owner])

    def all_reduce(first: int, end: int, ranks: list[int]) -> tuple[Step, ...]:
        cuts = [first * across.chunks + (end - first) * c for c in range(across.chunks + 1)]
        return on_groups(place(across, cuts, chunks), [ranks], size)

    scatter_reduce = merge_steps(reduces)
    between_nodes = merge_steps([all_reduce(*run) for run in _runs(np.concatenate(owners))]) if across.steps else ()
    return Schedule("hierarchical", size, chunks, (*scatter_reduce, *between_nodes, *backwards(scatter_reduce)))


def pipelined_hierarchical(size: int, topology: Sequence[int] | None = None, pieces: int = PIECES) -> Schedule:
    """Build a hierarchical all-reduce whose intra-node and inter-node phases overlap, by pipelining the buffer.

    Steps: 1 + steps(halving_doubling) of the number of nodes + pieces. Bytes sent per rank: as for `hierarchical`.
    """
    return replace(pipelined(hierarchical(size, topology, direct_scatter_reduce), pieces), name="pipelined")
