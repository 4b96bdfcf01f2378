"""Topology-aware rank placement: assign ranks to hosts so that the heaviest traffic takes the cheapest routes.

A slot is a place for one rank on a host, as in MPI host files. The objective is the sum, over all pairs of ranks, of
their traffic times the distance between their slots.
"""

from __future__ import annotations

from itertools import cycle

import numpy as np
from numpy.typing import NDArray

Matrix = NDArray[np.float64]
Places = NDArray[np.int64]  # the slot of each rank

STARTS = 6
MANY = 256  # above this number of slots, the search has fewer starting points and takes the ranks one at a time
SPARE_SLOTS = 256  # slots that the search considers in addition to those of the block placement
MAX_RANKS = 8192  # the search holds four dense matrices, of 0.5 GiB each at this size


def cost(traffic: Matrix, distances: Matrix, places: Places) -> float:
    """Return the cost of a placement of ranks on hosts: traffic times distance, summed over all pairs of ranks.

    Args:
        traffic: Bytes sent from rank to rank, shape [n, n].
        distances: Cost per byte from slot to slot, shape [m, m].
        places: The slot (place on a host) of each rank, shape [n].
    """
    src, dst = traffic.nonzero()
    return float(traffic[src, dst] @ distances[places[src], places[dst]])


def fullest_racks_first(racks: NDArray) -> Places:
    """Return the indices of all slots (places for one rank on a host), those in the largest racks first.

    `racks` gives the rack of each slot.
    """
    return np.argsort(-np.bincount(racks)[racks], kind="stable")


def candidates(racks: NDArray, count: int) -> Places:
    """Select the slots (places for one rank on a host) that the placement search considers for `count` ranks.

    The selection keeps the search time independent of the size of the cluster.

    Args:
        racks: The rack of each available slot.
        count: Number of ranks.

    Returns:
        In ascending order, the indices of the first `count` slots and of up to `SPARE_SLOTS` more in the fullest racks.
    """
    order = fullest_racks_first(racks)
    return np.sort(np.concatenate([order[order < count], order[order >= count][:SPARE_SLOTS]]))


def place(traffic: Matrix, distances: Matrix, start: Places | None = None) -> Places:
    """Assign ranks to slots (places on hosts) so that the sum of traffic times distance is low.

    This is a local search that swaps pairs of ranks, repeated from several initial placements.

    Args:
        traffic: Bytes sent from rank to rank, shape [n, n].
        distances: Symmetric cost per byte from slot to slot, shape [m, m], with m >= n.
        start: A permutation of the m slots to try as a further starting point.

    Returns:
        The slot of each rank. No swap of two ranks lowers its cost.

    Raises:
        ValueError: If there are fewer slots than ranks.
    """
    count, free = len(traffic), len(distances)
    if free < count:
        raise ValueError(f"{count} ranks do not fit into {free} slots")
    both = np.zeros((free, free))  # dummy ranks without traffic fill the unused slots
    np.add(traffic, traffic.T, out=both[:count, :count])
    np.fill_diagonal(both, 0)
    random = np.random.default_rng(0)
    others = 1 if free > MANY else STARTS - 1
    starts = [np.arange(free), *(random.permutation(free) for _ in range(others))]
    if start is not None and (start != starts[0]).any():
        starts.append(start)
    placements = [_improved(both, distances, start) for start in starts]
    costs = [cost(both, distances, places) for places in placements]
    return placements[next(number for number, cost in enumerate(costs) if cost <= min(costs) * (1 + 1e-9))][:count]


def _improved(both: Matrix, distances: Matrix, places: Places) -> Places:
    """Improve a placement by swapping pairs of ranks until no swap lowers its cost, and return the result.

    Small problems (up to `MANY` slots) take the best swap among all pairs each time. Larger ones visit the ranks in
    turn and take the best swap for that rank.
    """
    places, ranks = places.copy(), np.arange(len(places))
    sums = np.empty_like(both)  # [rank, slot]: the cost of the rank's traffic if it took that slot
    for rank in ranks:
        (peers,) = both[rank].nonzero()
        sums[rank] = both[rank, peers] @ distances[places[peers]]
    own = sums[ranks, places]
    tolerance = 1e-9 * sums.max()  # smaller gains are rounding errors
    batches = [ranks] if len(ranks) <= MANY else [*ranks[:, np.newaxis]]
    turns, unimproved = cycle(batches), 0
    while unimproved < len(batches):
        batch = next(turns)
        there = distances[places[batch]][:, places]
        gains = (
            own[batch, np.newaxis] + own - sums[batch][:, places] - sums[:, places[batch]].T - 2 * both[batch] * there
        )
        row, other = np.unravel_index(gains.argmax(), gains.shape)
        if gains[row, other] <= tolerance:
            unimproved += 1
            continue
        one, unimproved = batch[row], 0
        difference, farther = both[one] - both[other], distances[places[other]] - distances[places[one]]
        (peers,), (slots,) = difference.nonzero(), farther.nonzero()
        sums[np.ix_(peers, slots)] += np.outer(difference[peers], farther[slots])
        places[[one, other]] = places[[other, one]]
        own = sums[ranks, places]
    return places
