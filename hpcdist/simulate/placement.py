"""Topology-aware rank placement: assign ranks to slots so that the heaviest traffic takes the cheapest routes.

The objective is the sum, over all pairs of ranks, of their traffic times the distance between their slots.
"""

from __future__ import annotations

from itertools import permutations

import numpy as np
from numpy.typing import NDArray

Matrix = NDArray[np.float64]
Places = NDArray[np.int64]  # the slot of each rank

STARTS = 6
MANY = 256  # above this number of slots, the search uses only two starting points


def cost(traffic: Matrix, distances: Matrix, places: Places) -> float:
    """Return the cost of a placement: traffic times distance, summed over all pairs of ranks.

    Args:
        traffic: Bytes sent from rank to rank, shape [n, n].
        distances: Cost per byte from slot to slot, shape [m, m].
        places: The slot of each rank, shape [n].
    """
    return float((traffic * distances[np.ix_(places, places)]).sum())


def optimum(traffic: Matrix, distances: Matrix) -> Places:
    """Return the optimal placement by exhaustive search. Practical for up to about 8 slots."""
    count = len(traffic)
    orders = (np.array(order[:count]) for order in permutations(range(len(distances))))
    return min(orders, key=lambda places: cost(traffic, distances, places))


def place(traffic: Matrix, distances: Matrix) -> Places:
    """Find a low-cost placement by pairwise swaps from several starting points.

    Args:
        traffic: Bytes sent from rank to rank, shape [n, n].
        distances: Symmetric cost per byte from slot to slot, shape [m, m], with m >= n.

    Returns:
        The slot of each rank. No swap of two ranks lowers its cost.

    Raises:
        ValueError: If there are fewer slots than ranks.
    """
    count, free = len(traffic), len(distances)
    if free < count:
        raise ValueError(f"{count} ranks do not fit into {free} slots")
    both = np.zeros((free, free))  # dummy ranks without traffic fill the unused slots
    both[:count, :count] = traffic + traffic.T
    np.fill_diagonal(both, 0)
    random = np.random.default_rng(0)
    others = 1 if free > MANY else STARTS - 1
    starts = [np.arange(free), *(random.permutation(free) for _ in range(others))]
    found = [_improved(both, distances, start) for start in starts]
    costs = [cost(both, distances, places) for places in found]
    return found[next(number for number, each in enumerate(costs) if each <= min(costs) * (1 + 1e-9))][:count]


def _improved(both: Matrix, distances: Matrix, places: Places) -> Places:
    """Repeatedly swap the two ranks that lower the cost most, until no swap helps."""
    places = places.copy()
    there = distances[np.ix_(places, places)]
    sums = both @ there  # cost of each rank's traffic if it took each other rank's slot
    while True:
        own = np.diag(sums)
        gains = own[:, np.newaxis] + own - sums - sums.T - 2 * both * there
        one, other = np.unravel_index(gains.argmax(), gains.shape)
        if gains[one, other] <= 1e-9 * max(1e-300, own.sum()):
            return places
        pair, turned = [one, other], [other, one]
        for matrix in (there, sums):
            matrix[:, pair] = matrix[:, turned]
        sums += np.outer(both[:, one] - both[:, other], there[other] - there[one])
        there[pair] = there[turned]
        places[pair] = places[turned]
