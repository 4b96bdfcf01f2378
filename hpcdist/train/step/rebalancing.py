"""`--rebalance-every`: measure the load of the experts, and choose a placement with redundant experts for it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.collectives.call import calls
from hpcdist.graph.plan import reshard
from hpcdist.optim.optimizer import Array, Optimizer
from hpcdist.parallel.experts.model import MixtureOfExperts
from hpcdist.parallel.experts.placement import balance
from hpcdist.schedule.layout import Layout, Piece
from hpcdist.sgd.update import Updater

SPARE_SLOTS = 1  # places for redundant experts per rank and block


class Rebalancer:
    """Counts the tokens of each expert and of each rank between two placements. All ranks have the same counts.

    Args:
        comm: All training ranks.
        model: The model.
        ranks: Size of an expert-parallel group.

    Attributes:
        imbalance: In the last interval, the tokens of the busiest rank divided by the mean, in the worst block.
    """

    def __init__(self, comm: MPI.Intracomm, model: MixtureOfExperts, ranks: int) -> None:
        self._comm, self._model, self._ranks = comm, model, ranks
        self._experts = len(model.expert_layers[0].names)
        self._counts = np.zeros((len(model.expert_layers), self._experts + ranks), np.int64)
        self.imbalance = 1.0

    def count(self) -> None:
        """Add the tokens of the step that has just run. Collective."""
        step = np.stack([layer.take_counts() for layer in self._model.expert_layers])
        self._counts += calls.allreduce(self._comm, step)

    def next_placement(self) -> list[list[int]]:
        """Return the expert in each slot of each block that balances the counted load, and start a new interval."""
        load, by_rank = self._counts[:, : self._experts], self._counts[:, self._experts :]
        self.imbalance = float((by_rank.max(axis=1) / np.maximum(by_rank.mean(axis=1), 1e-9)).max())
        slots = min(self._experts, -(-self._experts // self._ranks) + SPARE_SLOTS) * self._ranks
        placement: list[list[int]] = balance(load, slots, 1, 1, self._ranks, apart=True)[0].tolist()
        self._counts[...] = 0
        return placement

    def state(self) -> dict[str, Any]:
        """Return what a resumed run needs to make the same decisions, as JSON values."""
        return {"ranks": self._ranks, "placement": self._model.placement, "counts": self._counts.tolist()}

    def restore(self, state: Mapping[str, Any] | None) -> list[list[int]] | None:
        """Continue from `state` if it is for as many ranks. Return the placement to apply, if any."""
        if not state or state["ranks"] != self._ranks:
            return None
        self._counts[...] = state["counts"]
        placement: list[list[int]] | None = state["placement"]
        return placement


class Migration:
    """Moves parameters and optimizer state from the ranks that hold them now to those that hold them in `finish`.

    The constructor and `finish` are collective.
    """

    def __init__(self, updater: Updater) -> None:
        self._optimizer = updater.optimizer
        self._held, self._owned = _layouts(updater)
        self._values = np.concatenate(_held_weights(updater))

    def finish(self, updater: Updater) -> None:
        """Fill the buffers of the new `updater`."""
        comm = updater.gradients.partition.comm
        held, owned = _layouts(updater)
        _fill(_held_weights(updater), reshard(comm, self._values, self._held, held))
        updater.optimizer.steps[...] = self._optimizer.steps
        for name, values in self._optimizer.buffers.items():
            state = np.concatenate([values[:0], *_owned_state(self._optimizer, name)])  # a shard may be all padding
            _fill(_owned_state(updater.optimizer, name), reshard(comm, state, self._owned, owned))


def _held_weights(updater: Updater) -> list[Array]:
    buckets = updater.gradients.partition.buckets
    return [updater.weights.master[layer.start : layer.stop] for bucket in buckets for layer in bucket.layers]


def _owned_state(optimizer: Optimizer, name: str) -> list[Array]:
    return [optimizer.buffers[name][layer.at : layer.at + layer.size] for layer in optimizer.layers]


def _fill(parts: Sequence[Array], joined: Array) -> None:
    for part in parts:
        part[...] = joined[: part.size]
        joined = joined[part.size :]


def _layouts(updater: Updater) -> tuple[Layout, Layout]:
    """Return which ranks compute with each parameter, and which keep its optimizer state. Collective."""
    partition = updater.gradients.partition

    def layout(ranges: Sequence[tuple[int, int]]) -> Layout:
        by_rank = enumerate(partition.comm.allgather(partition.in_whole_model(ranges)))
        return Layout(partition.model_size, tuple(Piece(rank, *ends) for rank, own in by_rank for ends in own))

    return layout(partition.held_ranges), layout(updater.gradients.own_ranges)
