"""Assignment of training samples to workers. It depends only on the worker and step, never on timing."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from hpcdist.schedule.layout import part
from hpcdist.sgd.order import Sampler, permutation

Indices = NDArray[np.int64]
APART = 1_000_003  # seed offset between successive generations of replacement workers


class Samples(Protocol):
    """A deterministic assignment of training-set indices to each worker and step."""

    def of(self, worker: int, step: int) -> Indices:
        """Return the sample indices of a worker's batch at a local step. The batch may be empty."""

    def client_size(self, worker: int, step: int) -> int:
        """Return the number of samples that a worker's federated client owns at a local step, or 0 without one."""


@dataclass(frozen=True)
class GlobalBatchSamples:
    """Sampling from the whole data set: workers split each global batch of one shuffled order, as in synchronous SGD.

    No sample repeats within an epoch. A replacement worker counts its steps from 0 and uses a different shuffle than
    the worker that it replaces.

    Attributes:
        sampler: Shuffled order of the training set.
        batch: Global batch size, summed over all workers.
        workers: Number of workers that split each batch.
    """

    sampler: Sampler
    batch: int
    workers: int

    def of(self, worker: int, step: int) -> Indices:
        """Return the sample indices of a worker's share of the global batch at a local step."""
        generation, place = divmod(worker, self.workers)
        order = replace(self.sampler, seed=self.sampler.seed + APART * generation)
        mine = part(self.batch, place, self.workers)
        return order.indices(step * self.batch + mine.start, mine.stop - mine.start)

    def client_size(self, worker: int, step: int) -> int:
        """See `Samples`."""
        return 0


@dataclass(frozen=True)
class FederatedSamples:
    """Federated sampling: each round draws a set of clients, and each worker trains on the data of one of them.

    A client that runs out of samples gets empty batches for the rest of the round. B. McMahan et al.,
    "Communication-Efficient Learning of Deep Networks from Decentralized Data", 2017.

    Attributes:
        owned: Sample indices of each client.
        batch: Global batch size, summed over all workers.
        workers: Number of clients per round.
        steps: Local steps per round.
        seed: Seed for client selection and sample order.
    """

    owned: tuple[Indices, ...]
    batch: int
    workers: int
    steps: int
    seed: int

    def of(self, worker: int, step: int) -> Indices:
        """Return the sample indices of a worker's batch, from the federated client that it simulates at `step`."""
        number, place = divmod(step, self.steps)
        client = self._client(worker, step)
        mine, size = self.owned[client], share(self.batch, self.workers, worker)
        return mine[permutation(len(mine), self.seed, number, 2, client)[place * size : (place + 1) * size]]

    def client_size(self, worker: int, step: int) -> int:
        """See `Samples`."""
        return len(self.owned[self._client(worker, step)])

    def _client(self, worker: int, step: int) -> int:
        return int(permutation(len(self.owned), self.seed, step // self.steps, 1)[worker % self.workers])


@dataclass(frozen=True)
class ResumedSamples:
    """Lets the workers of a resumed run continue the sample order, although they count their steps from 0.

    Attributes:
        samples: The assignment of an uninterrupted run.
        starts: For the first worker of each resumed launch, the step of that assignment at which the launch begins.
    """

    samples: Samples
    starts: Mapping[int, int]

    def of(self, worker: int, step: int) -> Indices:
        """Return the sample indices of a worker's batch at a local step."""
        return self.samples.of(*self._uninterrupted(worker, step))

    def client_size(self, worker: int, step: int) -> int:
        """See `Samples`."""
        return self.samples.client_size(*self._uninterrupted(worker, step))

    def _uninterrupted(self, worker: int, step: int) -> tuple[int, int]:
        first = max((number for number in self.starts if number <= worker), default=0)
        return worker - first, step + self.starts.get(first, 0)


def share(batch: int, workers: int, worker: int) -> int:
    """Return the number of samples that a worker takes from each global batch of `batch` samples."""
    mine = part(batch, worker % workers, workers)
    return mine.stop - mine.start


def dirichlet_partition(labels: NDArray, clients: int, skew: float, seed: int) -> tuple[Indices, ...]:
    """Partition samples among clients with unequal sizes and class distributions (non-IID), at least one sample each.

    T. Hsu et al., "Measuring the Effects of Non-Identical Data Distribution for Federated Visual Classification", 2019.

    Args:
        labels: Class label of each sample, shape [n].
        clients: Number of clients, at most n.
        skew: Dirichlet concentration for splitting each class. Smaller values make clients less alike.
        seed: Random seed.

    Returns:
        The sample indices of each client.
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
