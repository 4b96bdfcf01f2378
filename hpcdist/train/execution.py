"""The state of a rank in synchronous training: its buffers, all-reduce plans and optimizer, and their checkpoints."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from typing import Any, cast

import numpy as np
from mpi4py import MPI

from hpcdist.algorithms import REPRODUCIBLE
from hpcdist.checkpoint.sharded_saving import gathered
from hpcdist.checkpoint.shards import Shard
from hpcdist.collectives import calls
from hpcdist.collectives.decide import is_shared
from hpcdist.collectives.plan import Plan
from hpcdist.compat.deprecation import Renamed, renamed_arguments
from hpcdist.data.dataset import Dataset
from hpcdist.device.host import CPU, Host
from hpcdist.device.kinds import Device
from hpcdist.errors import ArgumentError
from hpcdist.gradients.methods import compression_ratio, method_of
from hpcdist.gradients.reducer import Reducer
from hpcdist.models.model import Model
from hpcdist.mpi.collective_errors import on_all
from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.optim.layers import layers_of
from hpcdist.optim.noise import NoiseScale
from hpcdist.optim.policy import GROWTHS, NOISE_SCALE_POLICY
from hpcdist.optim.precision import TYPES, LossScale
from hpcdist.parallel.experts.model import MixtureOfExperts
from hpcdist.schedule.hierarchy import Domains, hierarchy_of
from hpcdist.train import state
from hpcdist.train.batches import check_batch_size, sampler_for
from hpcdist.train.config import AUTO, Config
from hpcdist.train.inputs import data_metadata
from hpcdist.train.profile import Profile
from hpcdist.train.rebalancing import Rebalancer, migrating
from hpcdist.train.replicas import Replicas
from hpcdist.train.reproducible import ReproducibleDataParallel
from hpcdist.train.strategy import DataParallel
from hpcdist.transport.mpi import transport_of

# Indices into the all-reduced `scores`, which begin with a `Tally`. After `SCORES` entries may come a flag per layer.
LOSS, CORRECT, WEIGHT, LABELLED, STOP, SQUARES, FAILED, SCORES = range(8)
CODEC = "codec/"  # prefix of the checkpoint arrays that hold codec state
EXPERTS = "experts"  # the checkpoint metadata with the placement of rebalanced experts
MISSED = "missed_steps"  # the checkpoint metadata with the number of steps in which a layer had no gradient


@dataclass(frozen=True)
class Execution:
    """The execution parameters that fix the order of floating-point operations, and so make a run reproducible.

    Attributes:
        ranks: Number of ranks.
        algorithm: Name of the gradient all-reduce algorithm, or a comma-separated list if the buckets differ.
        plans: The (algorithm, segment size in bytes) of each bucket, or one entry for all buckets. A segment size of
            None is chosen automatically.
        topology: The node of each rank, or None to detect it.
        threads: Number of BLAS threads per rank.
        device: The device type, such as "cpu" or "cuda".
        domains: The socket, NUMA node and L3 cache of each rank, if they affect the order.
        nics: The number of NICs of a node.
    """

    ranks: int
    algorithm: str
    plans: tuple[tuple[str, int | None], ...]
    topology: tuple[int, ...] | None
    threads: int
    device: str = CPU
    domains: tuple[Domains, ...] | None = None
    nics: int = 1


class TrainingState:
    """Allocates, saves, restores and frees what the steps of a `Trainer` work on. See `Trainer` for the arguments.

    Attributes:
        done: Number of completed steps.
        seen: Number of samples processed, summed over all ranks.
        notes: Start-up messages for the user, such as a fallback from shared memory.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        config: Config,
        model: Model,
        data: Dataset,
        execution: Execution,
        device: Device | None = None,
        strategy: DataParallel | None = None,
    ) -> None:
        self.comm, self.config, self.model, self.data = comm, config, model, data
        self.device = device = device or Host()
        default = ReproducibleDataParallel if config.reproducible else DataParallel
        self.strategy = strategy = strategy or default(comm, config, model)
        self.place = strategy.place
        model.use_threads(execution.threads)
        on_all(comm, lambda: check_batch_size(config, data.sizes["train"], model.least_batch))
        self.sampler = sampler_for(config, data)
        self.batches = strategy.batches(data)
        self.policy = config.policy_for(self.sampler.count)
        self.parameters = device.put(strategy.initial_parameters())
        self.done = self.seen = 0
        self.notes = [*strategy.notes]
        self.profile = Profile(comm) if config.profile else None

        # A codec may send what is left of a layer's earlier gradients, so the optimizer must not skip that layer.
        self._tracks_use = model.used is not None and not config.codec
        self._dtype = np.dtype(self.parameters.dtype if self.parameters.itemsize == 8 else TYPES[config.precision])
        self.loss_scale = LossScale(config.loss_scale) if self._dtype.itemsize < 4 else None
        self.scores = self._allocate(execution)
        self._partition(execution)
        self.score_plan = self._score_plan()
        strategy.connect(self.low, self.profile)
        is_measured = strategy.holds_all and (config.profile or config.policy == NOISE_SCALE_POLICY)
        self.noise = NoiseScale() if is_measured and not config.reproducible else None
        self.rebalancer = Rebalancer(comm, cast(MixtureOfExperts, model), config.ep) if config.rebalance_every else None
        how = tuple((plan.algorithm, plan.segment_nbytes) for plan in (each.plan for each in self.reducer.sums))
        names = ", ".join(dict.fromkeys(algorithm for algorithm, _ in how))
        self.execution = replace(
            execution, algorithm=names, plans=how, topology=tuple(self.score_plan.topology), device=device.kind
        )
        if any(is_shared(algorithm) for algorithm, _ in how):
            levels = self.score_plan.collective.decision.hierarchy
            self.execution = replace(self.execution, domains=levels.domains, nics=levels.nics)
        self.replicas = Replicas(strategy, self.parameters)

    def _allocate(self, execution: Execution) -> Any:
        """Allocate the buffers that are laid out like `parameters`, and return one for the scores. Collective."""
        self.layers = layers_of(self.model.stored_shapes)
        self._layer = {layer.name: layer for layer in self.layers}
        wanted: Any = [(self.parameters.size, self._dtype), (SCORES + self._tracks_use * len(self.layers), np.float64)]
        (self.gradient, scores), reason = self.strategy.allocate(self.device, execution.algorithm, wanted)
        if reason:
            self.notes.append(f"gradients are not reduced in shared memory: {reason}")
        # Mixed precision needs half-precision parameters (`low`) and a float32 gradient (`mean`); float32 uses aliases.
        self.low = np.empty_like(self.parameters, dtype=self._dtype) if self.loss_scale else self.parameters
        self.mean = np.empty_like(self.parameters) if self.loss_scale else self.gradient
        return scores

    def _partition(self, execution: Execution) -> None:
        """Create the reducer and the optimizer for the layers that the strategy gives this rank. Collective."""
        config = self.config
        itemsize = self.gradient.itemsize * compression_ratio(config.codec, self.strategy.replicas.size)
        self.groups = self.strategy.groups(self.layers, itemsize)
        self.reducer = self._reducer(execution)
        whole, firsts = layers_of(self.model.shapes), (bucket.layers[0] for bucket in self.reducer.buckets)
        self.reducer.shifts = [whole[layer.number].start - layer.start for layer in firsts]
        self.reducer.model_size = self.model.size
        self._holders = np.ones(len(self.layers))  # of each layer's optimizer state
        for comm, bucket, repeats in self.groups:
            self._holders[[layer.number for layer in bucket.layers]] = repeats * (1 if config.split else comm.size)
        self.optimizer = OPTIMIZERS[config.optimizer].make(
            self.parameters,
            self.layers,
            ranges=self.reducer.own_ranges if self.is_sharded else None,
            weight_decay=config.weight_decay,
            total=self._total,
            exact=config.reproducible,
            **config.momentum_of_optimizer(),
        )

    def _plan_options(self, execution: Execution) -> list[dict[str, Any]]:
        """Return the arguments of `hpcdist.plan` for each bucket, or one set for all."""
        config, topology = self.config, execution.topology
        if self.strategy.holds_all:
            plans = execution.plans if len(execution.plans) in (1, len(self.groups)) else execution.plans[:1]
            if topology not in (None, transport_of(self.comm).topology):  # a stored segment size was tuned for it
                plans = tuple((algorithm, config.segment_nbytes) for algorithm, _ in plans)
        else:  # the stages that share a tied weight must add in the same order, whatever nodes they are on
            is_ring = [config.algorithm == AUTO and (config.split or each.repeats > 1) for each in self.groups]
            plans, topology = tuple(("ring" if so else config.algorithm, config.segment_nbytes) for so in is_ring), None
        levels = topology and hierarchy_of(topology, execution.domains, execution.nics)
        common = {"topology": levels, "selection": config.selection or None, "path": config.path}
        return [{"algorithm": algorithm, "segment_nbytes": segment, **common} for algorithm, segment in plans]

    def _reducer(self, execution: Execution) -> Reducer:
        """Create the `Reducer` that all-reduces the gradient buckets. Collective.

        If `execution` names a shared-memory algorithm that cannot run on these ranks, `--algorithm` is used instead.
        """
        config = self.config
        try:
            reducer = Reducer(
                self.comm,
                self.mean if config.codec else self.gradient,
                [each.bucket for each in self.groups],
                self._plan_options(execution),
                self.parameters if config.split else None,
                self.profile.watch if self.profile else None,
                [each.comm for each in self.groups],
                method_of(config.codec, config.warmup, config.clip),
            )
            if self.loss_scale:
                reducer.remember()  # codec state must be rolled back when a step overflows
            return reducer
        except ArgumentError:
            wished = ((config.algorithm, config.segment_nbytes),)
            fresh = replace(execution, algorithm=config.algorithm, plans=wished, topology=None, domains=None, nics=1)
            if fresh == execution or not any(is_shared(algorithm) for algorithm, _ in execution.plans):
                raise
            return self._reducer(fresh)

    def _score_plan(self) -> Plan:
        """Create the plan that all-reduces each step's scalars. Collective.

        They are the batch's tally, the stop request, the squared gradient norm, and which layers got a gradient.
        """
        if not self.strategy.holds_all:
            return calls.plan(self.comm, self.scores)
        if self.config.reproducible:
            return calls.plan(self.comm, self.scores, algorithm=REPRODUCIBLE)
        how: dict[str, Any] = {"algorithm": self.plan.algorithm, "topology": self.plan.collective.decision.hierarchy}
        return calls.plan(self.comm, self.scores, path=self.config.path, **how)

    @property
    def is_sharded(self) -> bool:
        """Whether each rank updates only some of the parameters."""
        return self.config.split or not self.strategy.holds_all

    def _total(self, numbers: np.ndarray) -> np.ndarray:
        """Sum a number per layer over the shards of the optimizer, if it is sharded."""
        if not self.is_sharded:
            return numbers
        return calls.allreduce(self.comm, numbers if self.config.reproducible else numbers / self._holders)

    @property
    def plan(self) -> Plan:
        """The all-reduce plan of the first gradient bucket."""
        return self.reducer.sums[0].plan

    @property
    def sends_messages(self) -> bool:
        """Whether the gradient all-reduce sends messages, rather than using only shared memory."""
        uses_messages = not (self.plan.executor == "bounce_buffers" or self.plan.in_shared_memory)
        return len(set(self.score_plan.topology)) > 1 or (uses_messages and self.comm.size > 1)

    def _place_experts(self, placement: list[list[int]]) -> None:
        """Move the experts' parameters and optimizer state to `placement`; see `MixtureOfExperts.place`. Collective."""
        self.reducer.close()
        with migrating(self.comm, self):
            cast(MixtureOfExperts, self.model).place(placement)
            self.strategy.note_placement()
            if self.model.is_compact:
                size = layers_of(self.model.stored_shapes)[-1].stop
                self.parameters = self.device.empty(size, self.parameters.dtype)
                self._allocate(self.execution)
                self.strategy.connect(self.low, self.profile)
                self.replicas = Replicas(self.strategy, self.parameters)
            self._partition(self.execution)

    # --- progress ---

    @property
    def samples(self) -> int:
        """The number of samples that the whole run processes, over all epochs."""
        return self.config.epochs * self.sampler.count

    @cached_property
    def total(self) -> int:
        """The number of steps in the whole training run.

        With `--lr-schedule noise-scale` the batch size grows unpredictably, so this is an upper bound.
        """
        done, seen = self.done, self.seen
        if self.config.policy not in GROWTHS:
            epoch, place = self.sampler.position(seen)
            whole, batch = self.sampler.count, self.config.batch
            left = math.ceil((whole - place) / batch) + (self.config.epochs - epoch - 1) * math.ceil(whole / batch)
            return done + (left if seen < self.samples else 0)
        while seen < self.samples:
            left = self.sampler.count - self.sampler.position(seen)[1]
            seen += min(left, self.policy.at(done, seen).batch)
            done += 1
        return done

    # --- checkpoint state ---

    def shards(self) -> dict[str, Any]:
        """Return this rank's part of the arrays to checkpoint, under names such as `parameters/weight1`. Collective.

        Replicated state is returned as views of the live arrays, and other state as `Shard` objects with such views.
        """
        self.reducer.settle()
        found = state.of_model(self) | state.of_optimizer(self)
        if self.noise and self.config.policy == NOISE_SCALE_POLICY:
            found["noise scale"] = self.noise.state
        if self.loss_scale:
            found["loss scale"] = self.loss_scale.state
        return found | {f"{CODEC}{name}": each for name, each in state.of_codec(self).items()}

    def state_dict(self) -> dict[str, np.ndarray]:
        """Return the arrays of `shards`, with a whole copy of each sharded one. Collective if any is sharded."""
        return gathered(self.comm, self.shards()) if self.is_sharded else self.shards()

    arrays = Renamed("state_dict")

    def metadata(self) -> dict[str, Any]:
        """Return the checkpoint metadata: data position and digest, random state, settings and all-reduce set-up."""
        epoch, place = self.sampler.position(self.seen)
        return {
            "position": {"epoch": epoch, "samples_in_epoch": place},
            "random": self.sampler.random_state(self.seen),
            **data_metadata(self.data),
            "configuration": self.config.lasting(),
            "execution": asdict(self.execution),
            **state.model_metadata(self.model),
            **({MISSED: dict(self.optimizer.missed)} if self.optimizer.missed else {}),
            **({EXPERTS: self.rebalancer.state()} if self.rebalancer else {}),
        }

    facts = Renamed("metadata")

    def seen_at(self, metadata: Mapping[str, Any]) -> int:
        """Return the number of samples processed before the checkpoint that has this `metadata`."""
        position = metadata["position"]
        return int(position["epoch"] * self.sampler.count + min(position["samples_in_epoch"], self.sampler.count))

    @renamed_arguments(facts="metadata")
    def load_state_dict(self, step: int, metadata: Mapping[str, Any], arrays: Mapping[str, Any]) -> None:
        """Resume from a checkpoint.

        Args:
            step: Number of completed steps.
            metadata: The checkpoint's metadata.
            arrays: The result of this trainer's `shards()` or `state_dict()`, filled in place from the checkpoint.
        """
        self.done, self.seen = step, self.seen_at(metadata)
        self.__dict__.pop("total", None)
        self.optimizer.missed = Counter(metadata.get(MISSED, {}))
        state.load_model_metadata(self.model, metadata)
        if self.loss_scale:
            self.loss_scale.restore()
        for name, shard in (state.of_model(self) | state.of_optimizer(self)).items():
            if isinstance(shard, Shard) and not isinstance(arrays[name], Shard):
                shard.fill(0, arrays[name])
        state.load_codec(self, {name.removeprefix(CODEC): arrays[name] for name in arrays if name.startswith(CODEC)})
        if self.rebalancer and (placement := self.rebalancer.restore(metadata.get(EXPERTS))):
            self._place_experts(placement)

    go_on = Renamed("load_state_dict")

    def close(self) -> None:
        """Stop prefetching, and free the all-reduce plans, the model's resources and shared memory. Collective."""
        self.batches.ahead.close()
        shared = self.plan.in_shared_memory
        self.score_plan.close()
        self.reducer.close()
        if shared:
            del self.reducer, self.gradient, self.mean, self.scores
            calls.release(self.comm)
        self.model.close()
        self.strategy.close()
