"""Build the simulator's task graph for one training step.

In each mixture-of-experts layer, an expert-parallel group dispatches its tokens in one exchange and combines the
outputs in another. Tensor-parallel collectives block the computation, unless they overlap it. FSDP gathers weights
one layer ahead, and gradients are reduced layer by layer during the backward pass.
"""

from __future__ import annotations

from collections import deque
from functools import cache

import numpy as np

from hpcdist.parallel.pipeline.order import BACKWARD, FORWARD, INPUT, WEIGHT, Action
from hpcdist.simulate.network import Exchange, Network
from hpcdist.simulate.workload import NONE, Ints, Outcome, Workload
from hpcdist.tools.planner.training_step.compute import ComputeModel, KernelCosts
from hpcdist.tools.planner.training_step.config import FULL, StepConfig
from hpcdist.tools.planner.training_step.placement import RankGroups, expert_routing, grid_of, nic_crowding

PASSES = {FORWARD: "forward", BACKWARD: "backward", INPUT: "backward", WEIGHT: "backward"}
RECOMPUTATION, BETWEEN_STAGES, TENSOR = "recomputation", "between stages", "tensor parallelism"
TENSOR_LAPS = 4  # per pass of a layer: an all-gather and a reduce-scatter around both attention and the MLP
EXPOSED_SHARE = 1 / TENSOR_LAPS  # with overlap: the attention's output projection is too short to hide its collective


class _PipelineRank(RankGroups):
    """The GPUs of one pipeline rank of one replica, and the last task of each of their streams."""

    def __init__(self, step: StepConfig, network: Network, grid: Ints, copy: int, number: int, crowding: float) -> None:
        super().__init__(step, network, grid, copy, number, crowding)
        self.computing = self.before_last_layer = np.full(len(self.gpus), NONE)
        self.gathering = self.reducing = NONE


class WorkloadBuilder:
    """Builds the task graph of one training step, covering `copies` data-parallel replicas."""

    def __init__(self, step: StepConfig, network: Network, copies: int, costs: KernelCosts) -> None:
        self.step, self.model, self.split, self.copies = step, step.model, step.split, copies
        self.topology, self.work = network.topology, Workload(network)
        self.compute = ComputeModel(step, self.topology, costs)
        self.dense = cache(self.compute.dense)
        random = np.random.default_rng(step.seed)
        routed = [layer for stage in step.layers for layer in stage if step.model.routed(layer)]
        self.routing = {layer: expert_routing(step, self.topology, random) for layer in routed}
        self.exchanges: dict[tuple[int, int, int], Exchange] = {}
        self.token_bytes = step.micro_batch_tokens * self.model.hidden * self.model.returned
        actions = [action for row in step.order.rows for cell in row for action in cell]
        self.first_forward = set({each.stage: each for each in reversed(actions) if each.kind == FORWARD}.values())
        self.last_backward = set({each.stage: each for each in actions if each.kind in (BACKWARD, WEIGHT)}.values())

    # --- token routing ---

    def _exchange(self, what: str, layer: int, gpus: Ints, nbytes: int, after: Ints) -> Ints:
        """Add one all-to-all (token dispatch or combine) as a single task, and return its index once per GPU."""
        key = layer, int(gpus[0]), nbytes
        if key not in self.exchanges:
            routing = self.routing[layer]
            sent = routing.copies * nbytes * self.model.hidden
            self.exchanges[key] = self.work.network.exchange(gpus[routing.src], gpus[routing.dst], sent)
        return np.full(len(gpus), self.work.exchange(what, int(gpus[0]), self.exchanges[key], after))

    # --- collectives ---

    def _laps(
        self, what: str, rank: _PipelineRank, lap: Exchange | None, nbytes: float, laps: float, after: Ints
    ) -> Ints:
        """Add `laps` reduce-scatters or all-gathers of `nbytes` as one task, and return the tasks to wait for."""
        if lap is None or not nbytes or not laps:
            return after
        exchange = lap._replace(nbytes=lap.nbytes * nbytes * laps, latency=lap.latency * laps)
        return np.full(len(rank.gpus), self.work.exchange(what, int(rank.gpus[0]), exchange, after))

    def _gather(self, rank: _PipelineRank, layer: int) -> Ints:
        """Add FSDP's all-gather of a layer's weights, which starts with the previous layer if weights are freed."""
        after = np.append(rank.before_last_layer if self.step.reshards else NONE, rank.gathering)
        for lap, parameters in zip(rank.sharding, self.step.parameters(layer), strict=True):
            after = self._laps("weights", rank, lap, parameters * self.model.returned, 1, after)
        rank.gathering = int(after[-1])
        return np.full(len(rank.gpus), rank.gathering)

    def _reduce(self, rank: _PipelineRank, layer: int, last: bool, after: Ints) -> None:
        """Add the reduction of a layer's gradients: within the FSDP group, and after the `last` pass between groups."""
        after = np.append(after, rank.reducing)
        parts = zip(rank.sharding, rank.replicating, self.step.parameters(layer), self.split.sharded_over, strict=True)
        for sharding, replicating, parameters, shards in parts:
            nbytes = parameters * self.model.returned
            after = self._laps("gradients", rank, sharding, nbytes, 1, after)
            after = self._laps("gradients", rank, replicating, nbytes / shards, 2 * last, after)
        rank.reducing = int(after[-1])

    # --- pipeline actions ---

    def _dense(self, what: str, rank: _PipelineRank, layers: range, kind: str, after: list[Ints]) -> Ints:
        """Add the passes through the dense parts of `layers`, and their tensor-parallel collectives."""
        seconds = sum(self.dense(layer, kind, what != RECOMPUTATION) for layer in layers)
        computed = self.work.compute(what, rank.gpus, seconds, after)
        laps = TENSOR_LAPS * len(layers) * (kind != WEIGHT)
        nbytes = self.step.tensor_bytes
        if not self.step.tensor_overlap or rank.tensor is None or not laps:
            return self._laps(TENSOR, rank, rank.tensor, nbytes, laps, computed)
        hidden = self._laps(TENSOR, rank, rank.tensor, nbytes, laps * (1 - EXPOSED_SHARE), np.concatenate(after))
        return self._laps(TENSOR, rank, rank.tensor, nbytes, laps * EXPOSED_SHARE, np.append(computed, hidden[0]))

    def _pass(self, what: str, rank: _PipelineRank, layers: range, kind: str, after: list[Ints]) -> Ints:
        """Add one pass through dense layers or through one layer with experts, and return each GPU's last task."""
        model, work, layer = self.model, self.work, layers[0]
        if not model.routed(layer):
            return self._dense(what, rank, layers, kind, after)
        experts = self.compute.experts(kind, self.routing[layer].tokens)
        if kind == WEIGHT:
            return work.compute(what, rank.gpus, self.dense(layer, kind) + experts, after)
        forward = kind == FORWARD
        begun = self._dense(what, rank, layers, kind, after) if forward else np.concatenate(after)
        there = self._exchange("tokens to experts", layer, rank.gpus, model.sent, begun)
        computed = work.compute("experts", rank.gpus, experts, [there])
        back = self._exchange("tokens back", layer, rank.gpus, model.returned, computed)
        return back if forward else self._dense(what, rank, layers, kind, [back])

    def _action(self, action: Action, rank: _PipelineRank, after: list[Ints]) -> Ints:
        """Add one pass of a micro-batch through a stage, and return each GPU's last task."""
        step, kind, last = self.step, action.kind, action in self.last_backward
        gathers = self.split.shards > 1 and (action in self.first_forward or (step.reshards and kind != WEIGHT))
        reduces = kind in (BACKWARD, WEIGHT) and ((last and step.overlap) or step.reshards)
        stage = step.layers[action.stage % step.order.depth]
        one_by_one = gathers or reduces or self.model.routed(stage[-1])
        parts = [range(layer, layer + 1) for layer in stage] if one_by_one else [stage]
        for layers in parts if kind == FORWARD else reversed(parts):
            gathered = [self._gather(rank, layers[0])] if gathers else []
            rank.before_last_layer, after = np.concatenate(after + gathered), after + gathered
            if step.recompute == FULL and kind in (INPUT, BACKWARD):
                after = [self._pass(RECOMPUTATION, rank, layers, FORWARD, after)]
            after = [self._pass(PASSES[kind], rank, layers, kind, after)]
            if reduces:
                self._reduce(rank, layers[0], last, after[0])
        return after[0]

    def _pipeline(self, ranks: list[_PipelineRank]) -> None:
        """Add all forward and backward passes of one data-parallel replica."""
        order, done = self.step.order, dict[Action, Ints]()
        left = [deque(row) for row in order.rows]
        nbytes = self.token_bytes / self.split.tensor
        route = cache(lambda src, dst: self.work.network.route(src.gpus, dst.gpus))
        while any(left):
            for rank, cells in zip(ranks, left, strict=True):
                while cells and all(need in done for action in cells[0] for need in order.needs(action)):
                    ends = []
                    for action in cells.popleft():
                        after = [rank.computing]
                        for need in order.needs(action):
                            if (there := ranks[order.rank_of[need.stage]]) is not rank:
                                uses, latency = route(there, rank)
                                sent = self.work.add(
                                    BETWEEN_STAGES, there.gpus, nbytes, uses, latency, after=[done[need]]
                                )
                                after.append(sent)
                        done[action] = self._action(action, rank, after)
                        ends.append(done[action])
                    rank.computing = ends[0] if len(ends) == 1 else self.work.compute("", rank.gpus, 0.0, ends)

    def _update(self, number: int, rank: _PipelineRank) -> None:
        """Add the gradient reductions that did not overlap the backward pass, and the optimizer step."""
        if not self.step.overlap and not self.step.reshards:
            for layer in self.step.layers_of(number):
                self._reduce(rank, layer, True, rank.computing)
        seconds = self.compute.optimizer(self.step.updated(number))
        self.work.compute("optimizer", rank.gpus, seconds, [rank.computing, rank.reducing])

    def run(self) -> Outcome:
        """Build the task graph of the training step, simulate it, and return the outcome."""
        step, split = self.step, self.split
        grid, crowding = grid_of(step, self.topology), nic_crowding(step, self.topology, self.copies)
        for copy in range(self.copies):
            ranks = [
                _PipelineRank(step, self.work.network, grid, copy, number, crowding) for number in range(split.ranks)
            ]
            self._pipeline(ranks)
            for number, rank in enumerate(ranks):
                self._update(number, rank)
        return self.work.simulate()
