"""A closed-form estimate of the time of a training step, from the same costs as its simulation.

It takes a fraction of a millisecond, so the layout search uses it. It covers the schedules 1F1B and interleaved 1F1B.
"""

from __future__ import annotations

from collections import Counter

import numpy as np

from hpcdist.parallel.pipeline.order import BACKWARD, FORWARD
from hpcdist.simulate.network import Exchange, Network
from hpcdist.tools.planner.training_step.compute import FITTED, ComputeModel, KernelCosts
from hpcdist.tools.planner.training_step.config import FULL, StepConfig
from hpcdist.tools.planner.training_step.placement import RankGroups, expert_routing, grid_of, nic_crowding
from hpcdist.tools.planner.training_step.workload import EXPOSED_SHARE, TENSOR_LAPS

ONE_F_ONE_B = "1f1b"
SAMPLED_LAYERS = 5  # whose random expert loads stand for all


def has_estimate(schedule: str) -> bool:
    """Return whether the estimate covers the pipeline schedule with this name."""
    return schedule == ONE_F_ONE_B or schedule.partition(":")[0] == "interleaved"


class StepEstimator:
    """Estimates the time of steps that have the model and the parallelism degrees of `step`."""

    def __init__(self, step: StepConfig, network: Network, costs: KernelCosts = FITTED) -> None:
        self.topology, self.costs = network.topology, costs
        grid = grid_of(step, self.topology)
        groups = RankGroups(step, network, grid, 0, 0, nic_crowding(step, self.topology, 1))

        def cost(exchange: Exchange | None) -> tuple[float, float]:
            """Return (latency, seconds per byte)."""
            if exchange is None:
                return 0.0, 0.0
            nbytes, uses, shares, latency = exchange
            return latency, float((nbytes * shares / network.rates[uses]).max(initial=0.0))

        self.tensor, self.tokens, self.pairs = cost(groups.tensor), cost(None), 0.0
        self.sharding, self.replicating = [*map(cost, groups.sharding)], [*map(cost, groups.replicating)]
        pipeline = grid[0].reshape(step.split.ranks, -1)
        src, dst = pipeline[:-1].ravel(), pipeline[1:].ravel()
        self.hop = cost(network.exchange(src, dst, np.full(len(src), 1 / step.split.tensor)) if len(src) else None)
        if step.model.experts:  # per token of a micro-batch
            random, tokens = np.random.default_rng(step.seed), step.micro_batch_tokens
            routings = [
                expert_routing(step, self.topology, random) for _ in range(min(SAMPLED_LAYERS, step.model.layers))
            ]
            self.pairs = float(np.mean([each.tokens.max() for each in routings])) / tokens
            _, src, dst, copies = sorted(routings, key=lambda each: each.tokens.max())[len(routings) // 2]
            # The slowest stage counts. Stages differ only in how their GPUs straddle NVLink domains.
            placements = {gpus[0] % self.topology.domain_ranks: gpus for gpus in pipeline}.values()
            if len(src):
                exchanges = (network.exchange(gpus[src], gpus[dst], copies / tokens) for gpus in placements)
                self.tokens = max(map(cost, exchanges), key=lambda each: each[1])
        stages = step.model.stages(step.split.ranks)
        self.held = [Counter(map(step.model.routed, stage)) for stage in stages]  # layers by whether they have experts
        self._ranks: dict[tuple[int, str], list[float]] = {}

    def seconds(self, step: StepConfig) -> float:
        """Return the estimated time: the busiest rank's passes, the pipeline bubble, and the exposed collectives."""
        model, split, chunks = step.model, step.split, step.stages_per_rank
        compute = ComputeModel(step, self.topology, self.costs)
        samples = {model.routed(layer): layer for layer in (0, model.layers - 1)}  # each stands for its kind
        if (key := (step.sequences, step.recompute)) not in self._ranks:
            times = {routed: self._layer(step, compute, layer) for routed, layer in samples.items()}
            self._ranks[key] = [sum(count * times[routed] for routed, count in held.items()) for held in self.held]
            self._ranks[key][-1] += compute.head(FORWARD) + compute.head(BACKWARD)
        ranks = self._ranks[key]
        hop = _time(self.hop, step.micro_batch_tokens * model.hidden * model.returned)
        busiest, transfers = max(ranks), 2 * (split.ranks - 1) * hop
        bubble = (sum(ranks) - busiest) / chunks + transfers
        # A rank's micro-batches in flight are limited, so their round trip through the pipeline limits the rate.
        round_trip = (sum(ranks) + transfers * chunks) / split.ranks / min(chunks, 2)
        period = max(busiest, round_trip, 2 * chunks * hop)
        once = sum(count * self._once_per_step(step, samples[routed]) for routed, count in self.held[0].items())
        # The last backward pass hides the reductions, and the first forward pass FSDP's all-gathers. With several
        # stages per rank, the other micro-batches of a round run in between.
        hiding = (1 if split.shards > 1 else 2 / 3) * (min(split.ranks, step.micro_batches) if chunks > 1 else 1)
        # Nothing hides the collectives of the first layer and the embedding.
        first = self._once_per_step(step, 0, tables=True)
        exposed = first + max(0.0, once - self._once_per_step(step, 0) - hiding * ranks[0] * step.overlap)
        if step.reshards:
            exposed += 2 * sum(map(_time, self.sharding, self._bytes(step, 0, tables=True)))
        passes = busiest + (step.micro_batches - 1) * period
        return passes + bubble + exposed + compute.optimizer(self._updated(step))

    def _layer(self, step: StepConfig, compute: ComputeModel, layer: int) -> float:
        """Return the time of one micro-batch's forward and backward passes through `layer`."""
        model, tokens, total = step.model, step.micro_batch_tokens, 0.0
        tensor = TENSOR_LAPS * _time(self.tensor, step.tensor_bytes)
        for kind in (FORWARD, BACKWARD, *[FORWARD] * (step.recompute == FULL)):
            dense = compute.dense(layer, kind, head=False)
            hidden = min(dense, tensor * (1 - EXPOSED_SHARE)) if step.tensor_overlap else 0.0
            total += dense + tensor - hidden
            if model.routed(layer):
                total += compute.experts(kind, self.pairs * tokens)
                total += sum(_time(self.tokens, tokens * model.hidden * each) for each in (model.sent, model.returned))
        if not step.reshards:
            return total
        return max(total, 3 * sum(map(_time, self.sharding, self._bytes(step, layer))))

    def _once_per_step(self, step: StepConfig, layer: int, tables: bool = False) -> float:
        """Return the time of the collectives on the parameters of `layer` that do not recur for each micro-batch."""
        parts = zip(
            self.sharding, self.replicating, self._bytes(step, layer, tables), step.split.sharded_over, strict=True
        )
        return sum(
            2 * _time(sharding, nbytes) * (not step.reshards) + 2 * _time(replicating, nbytes / shards)
            for sharding, replicating, nbytes, shards in parts
        )

    @staticmethod
    def _bytes(step: StepConfig, layer: int, tables: bool = False) -> list[float]:
        return [count * step.model.returned for count in step.parameters(layer, tables)]

    @staticmethod
    def _updated(step: StepConfig) -> float:
        split = step.split
        return step.model.parameters / (split.size if step.shard_optimizer else split.replica * split.shards)


def _time(cost: tuple[float, float], nbytes: float) -> float:
    return cost[0] + cost[1] * nbytes if nbytes else 0.0
