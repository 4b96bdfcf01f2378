"""The trainer for pipeline and expert parallelism, combined with data parallelism.

Every rank has parameter and gradient buffers of the full model's size, but writes only to its own layers. The operating
system does not allocate untouched pages, so a training step needs memory only for those layers. Checkpoints store the
full model, independent of the parallel layout, so saving or loading one needs memory for the full model on every rank.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from math import fsum
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import DTypeLike, NDArray

from hpcdist.collectives import calls
from hpcdist.data.dataset import Dataset
from hpcdist.gradients.buckets import Bucket, buckets_of
from hpcdist.gradients.reducer import Reducer
from hpcdist.models.model import cross_entropy
from hpcdist.mpi.collective_errors import on_all
from hpcdist.optim.layers import Layer
from hpcdist.parallel.mesh import Mesh
from hpcdist.parallel.pipeline.order import KIND_LABELS, Cell, Order
from hpcdist.parallel.pipeline.run import Pipeline
from hpcdist.parallel.pipeline.stage import parts_of, stages_of
from hpcdist.schedule.layout import Layout, Piece, part
from hpcdist.simulate.timeline import COMPUTES
from hpcdist.train.config import Config
from hpcdist.train.models import model_for
from hpcdist.train.trainer import Execution, Trainer


class MeshTrainer(Trainer):
    """A `Trainer` whose ranks hold different pipeline stages or experts. It builds this rank's part of the model.

    Args:
        comm: All training ranks.
        config: The run's settings.
        data: The data set, open on every rank.
        execution: The all-reduce configuration.
        mesh: This rank's position in the data x pipeline x expert mesh.
        order: The pipeline schedule.

    Attributes:
        mesh: This rank's position in the mesh.
        pipeline: Runs this rank's pipeline stages.
    """

    def __init__(
        self, comm: MPI.Intracomm, config: Config, data: Dataset, execution: Execution, mesh: Mesh, order: Order
    ) -> None:
        self.mesh = mesh
        self._line = mesh.split(comm, "copy", "sharer")
        self._sharers = mesh.split(comm, "copy", "stage")
        self._stage = mesh.split(comm, "stage")  # reduces the gradients of dense layers
        self._copies = mesh.split(comm, "stage", "sharer")  # reduces the gradients of experts
        model = on_all(comm, lambda: model_for(config, data.sample_shape, data.classes, self._sharers))
        parts = on_all(comm, lambda: parts_of(model, order, mesh.stage))
        layers = [layer for own in parts.values() for layer in model.layers[own]]
        self._names = {name for layer in layers for name in layer.shapes} - model.elsewhere
        model.elsewhere = model.shapes.keys() - self._names
        by_stage = self._line.allgather(self._names & model.tied)
        self._tied = {  # the pipeline ranks that hold each of this rank's tied parameters
            name: [rank for rank, names in enumerate(by_stage) if name in names]
            for name in sorted(self._names & model.tied)
        }
        super().__init__(comm, config, model, data, execution)
        self._so_far = self.noise = None
        stages = stages_of(model, self.low, order, mesh.stage, self._added)
        self.pipeline = Pipeline(self._line, order, stages)
        if self.profile:
            self.pipeline.watch = self._watch
        self._gradients: dict[str, list[NDArray]] = {name: [] for name in model.shapes}  # one per local stage
        for stage in stages.values():
            for name, gradient in stage.gradients.items():
                self._gradients[name].append(gradient)
        self._pending: dict[str, int] = {}  # outstanding micro-batch contributions to each gradient

    # --- partitioning ---

    def _place(self) -> tuple[int, int]:
        return self.mesh.samples

    def _allocate_buffers(self, algorithm: str, wanted: Sequence[tuple[int, DTypeLike]]) -> list[Any]:
        return [np.zeros(*each) for each in wanted]

    @cached_property
    def _buckets(self) -> list[tuple[MPI.Intracomm, Bucket]]:
        """This rank's gradient buckets, last layers first, each with the communicator that it is reduced over."""
        runs: list[list[Layer]] = []
        comms = {layer.name: self._stage for layer in self.layers} | dict.fromkeys(self.model.experts, self._copies)
        for layer in (layer for layer in self.layers if layer.name in self._names):
            before = runs[-1][-1] if runs else layer
            is_apart = self._tied.keys() & {before.name, layer.name} or comms[before.name] is not comms[layer.name]
            if runs and before.stop == layer.start and not is_apart:
                runs[-1].append(layer)
            else:
                runs.append([layer])
        return [
            (comms[run[0].name], bucket)
            for run in reversed(runs)
            for bucket in buckets_of(run, self.gradient.itemsize, self.config.bucket_bytes)
        ]

    def _reducer(self, execution: Execution) -> Reducer:
        config = self.config
        how = {"algorithm": config.algorithm, "segment_nbytes": config.segment_nbytes, "path": config.path}
        comms, buckets = zip(*self._buckets, strict=True)
        watch = self.profile.watch if self.profile else None
        return Reducer(
            self.comm,
            self.gradient,
            buckets,
            [{**how, "selection": config.selection or None}],
            comms=comms,
            watch=watch,
        )

    def _score_plan(self) -> calls.Plan:
        return calls.plan(self.comm, self.scores)

    @property
    def _sharded(self) -> bool:
        return True

    def _total(self, numbers: np.ndarray) -> np.ndarray:
        return calls.allreduce(self.comm, numbers / self._holders)

    @cached_property
    def _holders(self) -> NDArray[np.float64]:
        """The number of ranks that hold each layer."""
        found = np.ones(len(self.layers))
        for comm, bucket in self._buckets:
            found[[layer.number for layer in bucket.layers]] = comm.size * len(self._stages_with(bucket))
        return found

    def _stages_with(self, bucket: Bucket) -> list[int]:
        """Return the pipeline ranks that hold a bucket. A tied parameter is alone in its bucket."""
        return self._tied.get(bucket.layers[0].name, [self._line.rank])

    def _supplies(self, comm: MPI.Intracomm, bucket: Bucket) -> bool:
        """Return whether this is the lowest rank that holds a bucket, which is reduced over `comm`."""
        return comm.rank == 0 and self._stages_with(bucket)[0] == self._line.rank

    # --- training step ---

    def _backward(self, mine: np.ndarray, scale: float) -> tuple[float, float]:
        self._fresh.clear()
        for name in self._names:
            self._need(name)
        parts = self.config.parts
        self._pending = {name: parts * len(self._gradients[name]) for name in self._names}
        batch = [self.ahead.read(mine[part(len(mine), number, parts)]) for number in range(parts)]
        scores = self._pass(self.pipeline, batch, scale)
        for name in self._tied:  # the pipeline has now summed these over its stages
            self._hand_over(name)
        return scores

    def _pass(
        self, run: Any, batch: Sequence[tuple[np.ndarray, np.ndarray]], scale: float = 1.0
    ) -> tuple[float, float]:
        """Run micro-batches through the pipeline and return this rank's loss sum and count of correct predictions."""
        right = []

        def loss(number: int, logits: NDArray) -> tuple[float, NDArray]:
            total, correct, delta = cross_entropy(logits, batch[number][1])
            right.append(correct)
            return float(total), delta * scale

        return fsum(run(lambda number: batch[number][0], loss).values()), float(sum(right))

    def _watch(self, cell: Cell, began: float) -> None:
        assert self.profile
        self.profile.note(
            " and ".join(f"{KIND_LABELS[kind]}, stage {stage}" for stage, kind, _ in cell), COMPUTES, began
        )

    def _added(self, name: str) -> None:
        """Count one micro-batch's contribution to the gradient of parameter `name`.

        After the last contribution, hand the gradient over to be all-reduced.
        """
        self._pending[name] -= 1
        if not self._pending[name] and name not in self._tied:
            self._hand_over(name)

    def _hand_over(self, name: str) -> None:
        layer = self._layer[name]
        self.gradient[layer.start : layer.stop] = np.sum(self._gradients[name], axis=0).reshape(-1)
        for gradient in self._gradients[name]:
            gradient[...] = 0
        self._ready(name)

    def _finite(self) -> bool:
        mine = all(np.isfinite(self.parameters[start:stop]).all() for start, stop in self.reducer.owned(self.comm.rank))
        return bool(self.comm.allreduce(mine, MPI.LAND))

    def _tested(self) -> tuple[float, float]:
        x, y = self.test
        parts = [part(len(x), number, self.config.parts) for number in range(self.config.parts)]
        return self._pass(self.pipeline.evaluate, [(x[each], y[each]) for each in parts])

    # --- checkpoint state ---

    @cached_property
    def _owners(self) -> Layout:
        """The rank that supplies each range of parameters to a checkpoint: the lowest rank that holds the range."""
        mine = [(bucket.start, bucket.stop) for comm, bucket in self._buckets if self._supplies(comm, bucket)]
        ranges = self.comm.allgather(mine)
        return Layout(self.model.size, tuple(Piece(rank, *ends) for rank, each in enumerate(ranges) for ends in each))

    def _whole_parameters(self) -> np.ndarray:
        return self._gathered(np.concatenate([self.parameters[start:stop] for start, stop in self.reducer.owned(0)]))

    def _gathered(self, kept: np.ndarray) -> np.ndarray:
        sizes = [bucket.stop - bucket.start for _, bucket in self._buckets]
        pieces = np.split(kept, np.cumsum(sizes)[:-1])
        brought = [piece for held, piece in zip(self._buckets, pieces, strict=True) if self._supplies(*held)]
        return super()._gathered(np.concatenate([kept[:0], *brought]))

    def load_state_dict(self, step: int, facts: Mapping[str, Any], arrays: Mapping[str, np.ndarray]) -> None:
        """Restore the training state as `Trainer` does, and copy this rank's layers out of the full parameters."""
        super().load_state_dict(step, facts, arrays)
        at, mine = 0, self._mine(arrays, "parameters")
        for start, stop in self.reducer.owned(self.comm.rank):
            self.parameters[start:stop] = mine[at : at + stop - start]
            at += stop - start

    def close(self) -> None:
        """Release the trainer's resources, the pipeline and the sub-communicators. Collective."""
        super().close()
        self.pipeline.close()
        for comm in (self._line, self._sharers, self._stage, self._copies):
            comm.Free()
