"""Migration of experts' weights and optimizer state to a new placement.

A placement assigns experts to GPUs, so it defines a layout for any array with one row per expert. A migration reshards
such arrays between two layouts. The number of communication rounds equals the number of messages of the busiest GPU.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from hpcdist.graph.graph import Form, Graph
from hpcdist.schedule.layout import Layout, Piece


def layout_of(phy2log: Sequence[int], experts: int, gpus: int) -> Layout:
    """Convert an expert placement to a `Layout`, which says which GPU stores each row of a per-expert array.

    A slot is a place for one expert replica on a GPU. Each GPU stores its rows in the order of its slots.

    Args:
        phy2log: The expert in each slot, [slots]. All GPUs have the same number of slots.
        experts: Number of experts.
        gpus: Number of GPUs.

    Raises:
        ValueError: If a GPU has two replicas of the same expert.
    """
    slots = len(phy2log) // gpus
    try:
        return Layout(experts, tuple(Piece(at // slots, int(each), int(each) + 1) for at, each in enumerate(phy2log)))
    except ValueError as error:
        raise ValueError(f"{error} This placement cannot be migrated; use balance(..., apart=True).") from None


def migration(
    before: Sequence[int], after: Sequence[int], gpus: int, arrays: Mapping[str, tuple[tuple[int, ...], Any]]
) -> Graph:
    """Build a communication graph that moves experts' arrays, such as weights, from one placement to another.

    A slot is a place for one expert replica on a GPU. Each array has one row per slot.

    Args:
        before: The expert in each slot of the current placement, [slots].
        after: The expert in each slot of the new placement, [slots].
        gpus: Number of GPUs, all with the same number of slots. GPU i is rank i.
        arrays: The (row shape, dtype) of each array to move, keyed by name.

    Returns:
        A graph to run with `hpcdist.plan_graph`. For each array NAME, it has the input NAME and the output "new NAME".

    Raises:
        ValueError: If a GPU has two replicas of the same expert in either placement.
    """
    experts = 1 + max(*before, *after)
    here, there = (layout_of(placement, experts, gpus) for placement in (before, after))
    graph = Graph("migration of experts")
    for name, (row, dtype) in arrays.items():
        graph.keep(graph.move(graph.input(name, Form(here, row, dtype)), there, name=f"new {name}"))
    return graph
