"""`--rebalance-every`: measure the load of the experts, and move them to a placement with redundant experts for it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Protocol

import numpy as np
from mpi4py import MPI

from hpcdist.collectives.call import calls
from hpcdist.device.kinds import Device
from hpcdist.graph.plan import reshard
from hpcdist.optim.optimizer import Array, Optimizer
from hpcdist.parallel.experts.model import MixtureOfExperts
from hpcdist.parallel.experts.placement import balance
from hpcdist.schedule.layout import Layout, Piece
from hpcdist.sgd.gradients import Gradients
from hpcdist.sgd.update import Updater
from hpcdist.sgd.weights import Weights
from hpcdist.train.execution import Execution
from hpcdist.train.settings.config import Config
from hpcdist.train.step.failure_handler import FailureHandler
from hpcdist.train.step.strategy import DataParallel

SPARE_SLOTS = 1  # places for redundant experts per rank and block


class TrainerParts(Protocol):
    """The parts of a `Trainer` that depend on the placement of the experts."""

    completed_steps: int
    device: Device
    strategy: DataParallel
    execution: Execution
    weights: Weights
    gradients: Gradients
    updater: Updater
    failures: FailureHandler

    def repartition(self) -> None:
        """Create `gradients` and `updater` for the new placement. Collective."""


class Rebalancer:
    """Places the experts by the tokens of each expert and of each rank. All ranks have the same counts.

    Args:
        comm: All training ranks.
        config: The run's settings.
        model: The model.
        execution: The all-reduce configuration with which the run starts or resumes.

    Attributes:
        imbalance: In the last interval, the tokens of the busiest rank divided by the mean, in the worst block.
    """

    def __init__(self, comm: MPI.Intracomm, config: Config, model: MixtureOfExperts, execution: Execution) -> None:
        self._comm, self._model, self._ranks = comm, model, config.ep
        self._every = config.rebalance_every
        self._resumed_plans = execution.group_plans  # for the stored placement
        self._experts = len(model.expert_layers[0].names)
        self._counts = np.zeros((len(model.expert_layers), self._experts + config.ep), np.int64)
        self.imbalance = 1.0

    def after_step(self, trainer: TrainerParts) -> None:
        """Add the tokens of the step that has just run, and move the experts if an interval has ended. Collective."""
        step = np.stack([layer.take_counts() for layer in self._model.expert_layers])
        self._counts += calls.allreduce(self._comm, step)
        if trainer.completed_steps % self._every == 0:
            self._place(self.next_placement(), trainer)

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

    def restore(self, state: Mapping[str, Any] | None, trainer: TrainerParts) -> None:
        """Continue from `state` and its placement, if it is for as many ranks. Collective."""
        if not state or state["ranks"] != self._ranks:
            return
        self._counts[...] = state["counts"]
        if state["placement"]:
            trainer.execution = replace(trainer.execution, group_plans=self._resumed_plans)
            self._place(state["placement"], trainer)

    def _place(self, placement: list[list[int]], trainer: TrainerParts) -> None:
        """Move the experts' parameters and optimizer state to `placement`; see `MixtureOfExperts.place`. Collective."""
        trainer.failures.disconnect()
        trainer.gradients.close()
        migration = Migration(trainer.updater)
        self._model.place(placement)
        trainer.strategy.note_placement()
        if self._model.is_compact:
            layers = self._model.layout_on(trainer.device)
            trainer.weights.move_to(trainer.device.empty(layers[-1].stop, trainer.weights.master.dtype), layers)
            trainer.weights.master[...] = 0  # for the padding
        trainer.repartition()
        migration.finish(trainer.updater)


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
