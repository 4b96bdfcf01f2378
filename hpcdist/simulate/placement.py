"""Topology-aware rank placement: assign ranks to slots so that the heaviest traffic takes the cheapest routes.

The objective is the sum, over all pairs of ranks, of their traffic times the distance between their slots.
"""

from __future__ import annotations

from itertools import cycle, permutations

import numpy as np
from numpy.typing import NDArray

Matrix = NDArray[np.float64]
Places = NDArray[np.int64]  # the slot of each rank

STARTS = 6
MANY = 256  # above this number of slots, the search has fewer starting points and takes the ranks one at a time
SPARE_SLOTS = 256  # slots that the search considers in addition to those of the block placement
MAX_RANKS = 8192  # the search holds four dense matrices, of 0.5 GiB each at this size


def cost(traffic: Matrix, distances: Matrix, places: Places) -> float:
    """Return the cost of a placement: traffic times distance, summed over all pairs of ranks.

    Args:
        traffic: Bytes sent from rank to rank, shape [n, n].
        distances: Cost per byte from slot to slot, shape [m, m].
        places: The slot of each rank, shape [n].
    """
    src, dst = traffic.nonzero()
    return float(traffic[src, dst] @ distances[places[src], places[dst]])


def optimum(traffic: Matrix, distances: Matrix) -> Places:
    """Return the optimal placement by exhaustive search. Practical for up to about 8 slots."""
    count = len(traffic)
    orders = (np.array(order[:count]) for order in permutations(range(len(distances))))
    return min(orders, key=lambda places: cost(traffic, distances, places))


def fullest_racks_first(racks: NDArray) -> Places:
    """Return the indices of slots, given the rack of each, ordered by decreasing number of slots in their rack."""
    return np.argsort(-np.bincount(racks)[racks], kind="stable")


def candidates(racks: NDArray, count: int) -> Places:
    """Select the slots among which to place `count` ranks, so that the search does not grow with the cluster.

    Args:
        racks: The rack of each available slot.
        count: Number of ranks.

    Returns:
        In ascending order, the indices of the first `count` slots and of up to `SPARE_SLOTS` more in the fullest racks.
    """
    order = fullest_racks_first(racks)
    return np.sort(np.concatenate([order[order < count], order[order >= count][:SPARE_SLOTS]]))


def place(traffic: Matrix, distances: Matrix, start: Places | None = None) -> Places:
    """Find a low-cost placement by pairwise swaps from several starting points.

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
    found = [_improved(both, distances, each) for each in starts]
    costs = [cost(both, distances, places) for places in found]
    return found[next(number for number, each in enumerate(costs) if each <= min(costs) * (1 + 1e-9))][:count]


def _improved(both: Matrix, distances: Matrix, places: Places) -> Places:
    """Swap ranks until no swap lowers the cost.

    Up to `MANY` slots, each swap is the best of all pairs. Above that, it is the best swap of one rank after another.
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
