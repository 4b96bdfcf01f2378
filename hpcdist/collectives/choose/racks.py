"""Adapt the choice of "auto" to racks, without knowing how fast their uplinks are.

An algorithm with two levels sends the least through the uplinks. It is chosen only if it would cost little on a network
with full bandwidth. Otherwise the ranks are sorted by rack, which costs nothing there.

Buffers of up to 32 KiB ignore racks. Racks count only if every node has one, and some rack has several nodes.
"""

from __future__ import annotations

from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from hpcdist.algorithms import table
from hpcdist.algorithms.racks import rack_order
from hpcdist.schedule.cost import Model
from hpcdist.schedule.hierarchy import Hierarchy

COLLECTIVES = ("allreduce", "reduce_scatter", "allgather")
SMALL = 1 << 15  # bytes, up to which only latency matters
MARGIN = 1.1  # the most that two levels may cost with full bandwidth, as a factor of the predicted time
GOOD_RING = 1.15  # a ring in rack order is kept if its uplinks carry no more than this factor of the least
PIECES = (1, 2, 4, 8, 16)
MOST_RING_STEPS = 64  # per phase of the two levels; each pipeline piece adds them to the set-up


def _shares(algorithm: str, size: int) -> list[float]:
    """Return the share of the array that a rank sends in each step of a reduce-scatter on `size` ranks."""
    if algorithm == "ring":
        return [1 / size] * (size - 1)
    left = [size]
    while left[-1] > 1:
        left.append((left[-1] + 1) // 2)
    return (-np.diff(left) / size).tolist()


def _loads(collective: str, algorithm: str, sizes: tuple[int, ...]) -> NDArray:
    """Return the array sizes that a node sends, by [step of the two levels, size of its rack]."""
    kinds, most = np.array(sorted(set(sizes))), max(sizes)
    uplink = np.array(_shares(algorithm, len(sizes)))
    if collective != "allreduce":  # a rack is the home of its own ranks' chunks
        uplink *= most * len(sizes) / sum(sizes)
    within, between = 1 - 1 / kinds, uplink[:, None] / kinds
    spread = np.array(_shares(algorithm, most))[:, None] / within[-1]  # over the steps of the largest rack
    if collective != "allreduce":
        return np.vstack([spread * within, between])
    early = np.minimum(within[-1] - within, between[0])  # a smaller rack is ready to send sooner
    return np.vstack(
        [spread * (within + early), between[:1] - early, between[1:], between[::-1], spread[::-1] * within]
    )


def _seconds(loads: NDArray, pieces: int, nbytes: int, model: Model) -> float:
    """Predict a pipeline of `pieces`, in which each step takes as long as its busiest link."""
    overlapped = np.array([np.convolve(column, np.ones(pieces) / pieces) for column in loads.T])
    return float(overlapped.shape[1] * model.alpha + overlapped.max(axis=0).sum() * nbytes * model.beta)


@lru_cache(maxsize=256)
def _two_levels(
    collective: str, is_ring: bool, sizes: tuple[int, ...], nbytes: int, model: Model, may_pipeline: bool
) -> str | None:
    """Return the algorithm with two levels and the fewest pieces that is within the margin, or None.

    Args:
        collective: One of `COLLECTIVES`.
        is_ring: Whether a ring would run without racks.
        sizes: The number of nodes in each rack.
        nbytes: The size of the array.
        model: Describes the nodes' links.
        may_pipeline: Whether the schedule may cut its chunks into pieces.
    """
    nodes, phases = sum(sizes), 2 if collective == "allreduce" else 1
    least = 1 - 1 / len(sizes) if collective == "allreduce" else 1 - min(sizes) / nodes
    if is_ring and 1 - 1 / nodes <= GOOD_RING * least:
        return None
    flat = np.array([_shares("ring" if is_ring else "circulant", nodes) * phases]).T
    limit = MARGIN * _seconds(flat, 1, nbytes, model)
    if collective != "allreduce" and len(set(sizes)) > 1:  # some node then relays one chunk more than in a ring
        limit -= nbytes / nodes * model.beta
    chunks = len(sizes) * max(sizes) if collective == "allreduce" else nodes
    most_pieces = nbytes / chunks / (model.alpha / (model.beta or 1) / 2 or 1)  # smaller messages would cost too much
    allowed = [pieces for pieces in PIECES[: None if may_pipeline else 1] if pieces <= max(most_pieces, phases - 1)]
    algorithm = "ring" if is_ring and max(sizes) + len(sizes) - 2 <= MOST_RING_STEPS else "circulant"
    loads = _loads(collective, algorithm, sizes)
    pieces = next((pieces for pieces in allowed if _seconds(loads, pieces, nbytes, model) <= limit), None)
    if pieces is None:
        return None
    return f"{table.RACKS}:{algorithm}" + (f"+{pieces}" if pieces > 1 else "")


def adapt(collective: str, name: str, hierarchy: Hierarchy, nbytes: int, model: Model, may_pipeline: bool) -> str:
    """Return the algorithm to run in place of `name`, which was chosen without regard to racks.

    Args:
        collective: The name of any collective.
        name: An algorithm that sends messages, or "shared:OUTER".
        hierarchy: Where the ranks are.
        nbytes: The size of the whole array.
        model: Describes the nodes' links.
        may_pipeline: Whether the schedule may cut its chunks into pieces.
    """
    racks = hierarchy.racks_of_nodes
    if not racks or not hierarchy.racks or collective not in COLLECTIVES or nbytes <= SMALL:
        return name
    algorithm, prefix = table.parse(name), ""
    labels, nodes = hierarchy.racks, hierarchy.nodes.tolist()
    if algorithm.family.name == table.SHARED and algorithm.outer:
        algorithm, prefix = algorithm.outer, f"{table.SHARED}:"
        labels, nodes = racks, [*range(len(racks))]
    if not algorithm.family.traits & (table.Trait.GENERAL | table.Trait.FLAT | table.Trait.MULTI_NIC):
        return name
    is_ring = algorithm.family.name in ("ring", table.MULTI_RING)
    may_pipeline &= collective == "allreduce" or len(racks) == hierarchy.size
    sizes = tuple(np.bincount(racks).tolist())
    if chosen := _two_levels(collective, is_ring, sizes, nbytes // max(1, hierarchy.nics), model, may_pipeline):
        return prefix + chosen
    is_sorted = (np.diff(rack_order(labels, nodes)) > 0).all()
    if is_sorted or (collective != "allreduce" and not is_ring):  # sorting would cut a circulant's messages apart
        return name
    return f"{prefix}{table.BY_RACK}:{algorithm.name}"
