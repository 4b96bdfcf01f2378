"""The levels at which ranks are close to each other: caches and sockets within a node, nodes, and racks."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from itertools import pairwise

import numpy as np

from hpcdist.schedule.ir import Ints
from hpcdist.schedule.unbound import Neighborhood
from hpcdist.util.host.placement import numbered

RADIX = 8  # the most members of a group, and so the most flags that a rank reads at one level

Domains = tuple[int, ...]  # the numbers of a rank's socket, NUMA node and L3 cache; negative if unknown
Levels = tuple[tuple[int, ...], ...]  # from the finest level, the group of each neighbor; the whole node is not listed


def _children(parents: Sequence[int], labels: Sequence[int]) -> list[list[int]]:
    """Return, for each group in `parents`, the first neighbor of each group in `labels` that it contains."""
    firsts: list[dict[int, int]] = [{} for _ in range(max(parents) + 1)]
    for neighbor, (parent, label) in enumerate(zip(parents, labels, strict=True)):
        firsts[parent].setdefault(label, neighbor)
    return [[*leaders.values()] for leaders in firsts]


def _nested_domains(domains: tuple[Domains, ...]) -> list[tuple[int, ...]]:
    """Return the group of each neighbor for each kind of domain, from the finest kind, and last for the whole node."""
    known = [column for column in zip(*domains, strict=False) if min(column) >= 0]
    known.sort(key=lambda column: len(set(column)))  # an L3 cache may be smaller or larger than a NUMA node
    nested = [numbered(zip(*known[:depth], strict=True)) for depth in range(len(known), 0, -1)]
    return [*nested, (0,) * len(domains)]


def _parts(parents: Sequence[int], labels: Sequence[int]) -> tuple[int, ...]:
    """Cut each group in `parents` into the fewest even parts of at most `RADIX` consecutive groups in `labels`."""
    part_of = {}
    for children in _children(parents, labels):
        count = math.ceil(len(children) / RADIX)
        for index, first in enumerate(children):
            part_of[labels[first]] = index * count // len(children)
    return numbered((parent, part_of[label]) for parent, label in zip(parents, labels, strict=True))


@lru_cache(maxsize=64)
def levels_of(domains: tuple[Domains, ...]) -> Levels:
    """Return the levels of a node whose ranks run in `domains`. A kind of domain counts if all know theirs.

    A level that separates nothing is left out. Groups of more than `RADIX` members get further levels.
    """
    levels = [tuple(range(len(domains)))]
    for parents in _nested_domains(domains):
        while (widest := max(map(len, _children(parents, levels[-1])))) > RADIX:
            levels.append(_parts(parents, levels[-1]))
        if widest > 1:
            levels.append(parents)
    return tuple(levels[1:-1])  # without the single ranks and the whole node


def groups_of(levels: Levels, size: int) -> list[list[list[int]]]:
    """Return the groups of each level and last the whole node, each as the first neighbors of its members."""
    labels = [tuple(range(size)), *levels, (0,) * size]
    return [_children(parents, below) for below, parents in pairwise(labels)]


class Hierarchy:
    """The placement of a job's ranks. Hierarchies compare by identity.

    Attributes:
        nodes: The node of each rank, numbered in the order of their first ranks.
        sizes: The number of ranks on each node.
        shapes: The distinct pairs of a node's size and its levels.
        shape_of: Each node's index in `shapes`.
        domains: The domains of each rank, or None if the levels would be the same without them.
        nics: The number of RDMA NICs of a node, or 0 for a TCP network.
        racks: The rack of each rank, or None if racks are no level.
    """

    def __init__(
        self,
        topology: Sequence[int],
        domains: Sequence[Domains] | None = None,
        nics: int = 1,
        racks: Sequence[int] | None = None,
    ) -> None:
        """Describe ranks on the nodes `topology`, which run in `domains` of their nodes."""
        self.racks = None if racks is None else numbered(racks)
        self.nodes, self.nics = np.array(numbered(topology), np.int64), nics
        self.sizes = np.bincount(self.nodes)
        self._by_node, self._first = np.argsort(self.nodes, kind="stable"), np.append(0, np.cumsum(self.sizes))
        by_node, bounds = [domains[rank] if domains else () for rank in self._by_node.tolist()], self._first.tolist()
        shapes = [(b - a, levels_of(tuple(by_node[a:b]))) for a, b in pairwise(bounds)]
        self.shapes, self.shape_of = [*dict.fromkeys(shapes)], np.array(numbered(shapes), np.int64)
        do_matter = any(levels != levels_of(((),) * size) for size, levels in self.shapes)
        self.domains = tuple(domains) if domains and do_matter else None

    @property
    def size(self) -> int:
        """The number of ranks."""
        return len(self.nodes)

    @property
    def is_flat(self) -> bool:
        """Whether all ranks are on one node, which has no levels."""
        return len(self.sizes) == 1 and not self.levels(0)

    @property
    def racks_of_nodes(self) -> tuple[int, ...] | None:
        """The rack of each node, or None."""
        return self.racks and tuple(self.racks[rank] for rank in self._by_node[self._first[:-1]].tolist())

    def levels(self, node: int) -> Levels:
        """Return the levels of a node."""
        return self.shapes[self.shape_of[node]][1]

    def members(self, node: int, count: int = 1) -> Ints:
        """Return the ranks of `count` consecutive nodes, node by node and in ascending order."""
        return self._by_node[self._first[node] : self._first[node + count]]

    def node_of(self, rank: int, bank_nbytes: int) -> Neighborhood:
        """Return the view that `rank` has of its node, whose banks have `bank_nbytes`."""
        ranks = tuple(self.members(self.nodes[rank]).tolist())
        return Neighborhood(ranks, ranks.index(rank), self.levels(self.nodes[rank]), bank_nbytes)

    def rank_at(self, node: Ints, neighbor: Ints) -> Ints:
        """Return the ranks that have the numbers `neighbor` on the nodes `node`."""
        return self._by_node[self._first[node] + neighbor]


@lru_cache(maxsize=16)
def hierarchy_of(
    topology: tuple[int, ...],
    domains: tuple[Domains, ...] | None = None,
    nics: int = 1,
    racks: tuple[int, ...] | None = None,
) -> Hierarchy:
    """Return one `Hierarchy` for equal arguments, so that communicators share what has been derived from it."""
    return Hierarchy(topology, domains, nics, racks)
