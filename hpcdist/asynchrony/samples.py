"""Which samples a worker takes in a step: a function of these two, and of nothing that depends on time."""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from hpcdist.data.sampler import Sampler, part, permutation

Indices = NDArray[np.int64]
APART = 1_000_003  # between the seeds of two orders


class Samples(Protocol):
    """Samples of the training set."""

    def of(self, worker: int, step: int) -> Indices:
        """Those of a worker's step; there may be none."""


@dataclass(frozen=True)
class Everything:
    """Workers share out each batch of one order, as ranks that step together do: an epoch has no sample twice.

    Newcomers count their steps from 0, and have another order than those whose places they take.

    Attributes:
        sampler: Of the training set.
        batch: Samples of a step of all workers together.
        workers: How many share it out.
    """

    sampler: Sampler
    batch: int
    workers: int

    def of(self, worker: int, step: int) -> Indices:
        """See `Samples`."""
        generation, place = divmod(worker, self.workers)
        order = replace(self.sampler, seed=self.sampler.seed + APART * generation)
        mine = part(self.batch, place, self.workers)
        return order.indices(step * self.batch + mine.start, mine.stop - mine.start)


@dataclass(frozen=True)
class Clients:
    """Each client has samples of its own; in each round other clients are drawn, and a worker has the part of one.

    A client that has gone through its samples is done with the round. So changes count by the samples that clients
    have, as in B. McMahan et al., "Communication-Efficient Learning of Deep Networks from Decentralized Data", 2017.

    Attributes:
        owned: The samples of each client.
        batch: Samples of a step of all workers together.
        workers: Clients of a round.
        steps: Of a round.
        seed: Of who is drawn, and of the order of samples.
    """

    owned: tuple[Indices, ...]
    batch: int
    workers: int
    steps: int
    seed: int

    def of(self, worker: int, step: int) -> Indices:
        """See `Samples`."""
        number, place = divmod(step, self.steps)
        client = int(permutation(len(self.owned), self.seed, number, 1)[worker % self.workers])
        mine, size = self.owned[client], share(self.batch, self.workers, worker)
        return mine[permutation(len(mine), self.seed, number, 2, client)[place * size : (place + 1) * size]]


def share(batch: int, workers: int, worker: int) -> int:
    """How many samples of a step a worker takes; newcomers have the shares of those whose places they take."""
    mine = part(batch, worker % workers, workers)
    return mine.stop - mine.start


def deal(labels: NDArray, clients: int, skew: float, seed: int) -> tuple[Indices, ...]:
    """Share out samples so that clients have unequal numbers of them, in other classes; each has one at least.

    T. Hsu et al., "Measuring the Effects of Non-Identical Data Distribution for Federated Visual Classification", 2019.

    Args:
        labels: Of all samples [n].
        clients: How many, at most n.
        skew: Dirichlet parameter of how each class is shared out; the smaller, the less alike clients are.
        seed: Of all that is drawn.
    """
    draw = np.random.default_rng([seed, clients])
    found: list[list[Indices]] = [[] for _ in range(clients)]
    for label in np.unique(labels):
        places = draw.permutation(np.flatnonzero(labels == label))
        ends = np.rint(np.cumsum(draw.dirichlet([skew] * clients)) * len(places)).astype(int)
        for client, (start, stop) in enumerate(pairwise([0, *ends])):
            found[client].append(places[start:stop])
    owned = [np.concatenate(each) for each in found]
    for client in range(clients):
        if not len(owned[client]):
            largest = max(range(clients), key=lambda other: len(owned[other]))
            owned[client], owned[largest] = owned[largest][:1], owned[largest][1:]
    return tuple(owned)
