"""Simulation of one training step of a large model with data, pipeline and expert parallelism.

Ranks are numbered as in `Mesh`: by data-parallel replica, then by pipeline stage, then by expert-parallel index. Each
rank follows the same pipeline schedule as in a real run. In each mixture-of-experts layer, an expert-parallel group
dispatches its tokens in one exchange and combines the outputs in another. Ring all-reduces of the gradients end the
step.

All replicas do the same work at the same time. By default only one is simulated, and it receives the traffic that it
would send to the next replica.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.compat.deprecation import Renamed
from hpcdist.parallel.language_model import LanguageModel
from hpcdist.parallel.pipeline.order import BACKWARD, FORWARD, INPUT, WEIGHT, Action, Order
from hpcdist.parallel.pipeline.schedules import make
from hpcdist.simulate.network import Exchange, Network
from hpcdist.simulate.workload import NONE, Outcome, Workload

Ints = NDArray[np.int64]
PASSES = {FORWARD: "forward", BACKWARD: "backward", INPUT: "backward", WEIGHT: "backward"}
MAX_OPERATIONS = 10**6  # computations and token exchanges of one replica's layers; this many take minutes
MAX_TASKS = 3 * 10**7  # operations x expert-parallel degree
MAX_EXPERT_RANKS = 4096
MAX_ROUTES = 1 << 28  # pairs of ranks (or experts, if there are more), summed over the mixture-of-experts layers


@dataclass(frozen=True)
class ParallelDegrees:
    """The parallelism degrees of a job: `copies` is data-, `ranks` is pipeline- and `sharers` is expert-parallel."""

    copies: int
    ranks: int
    sharers: int

    @property
    def size(self) -> int:
        """Total number of ranks."""
        return self.copies * self.ranks * self.sharers


@dataclass(frozen=True)
class TrainingStep:
    """The configuration of a training step to simulate.

    Attributes:
        model: The dimensions of the model.
        split: The degrees of data, pipeline and expert parallelism.
        schedule: Name of the pipeline schedule; see `pipeline.schedules`.
        micro_batches: Number of micro-batches per replica and expert-parallel rank.
        skew: Load imbalance between experts, as the standard deviation of the log of their popularity; 0 is uniform.
        seed: Random seed for the popularity of experts.
    """

    model: LanguageModel
    split: ParallelDegrees
    schedule: str = "1f1b"
    micro_batches: int = 32
    skew: float = 0.3
    seed: int = 0

    @cached_property
    def order(self) -> Order:
        """The pipeline schedule: the order of forward and backward passes on each pipeline rank."""
        return make(self.schedule, self.split.ranks, self.micro_batches)

    @cached_property
    def layers(self) -> list[range]:
        """The layer indices of each pipeline stage."""
        return self.model.stages(self.order.depth)

    def held(self, rank: int) -> list[int]:
        """Return the indices of the pipeline stages that pipeline rank `rank` holds.

        The DualPipe schedule keeps two copies of each stage. Both have the same index here.
        """
        return sorted({stage % self.order.depth for stage, home in self.order.rank_of.items() if home == rank})

    @property
    def tokens(self) -> int:
        """Number of tokens in the step, summed over all ranks."""
        return self.model.sequence * self.micro_batches * self.split.copies * self.split.sharers

    def check(self) -> None:
        """Check that the parallelism degrees fit the model, and that the training step is small enough to simulate.

        Raises:
            ValueError: If the experts or the layers cannot be split as asked, or a size limit is exceeded.
        """
        model, ep = self.model, self.split.sharers
        if model.experts % ep:
            raise ValueError(f"the number of experts ({model.experts}) must be divisible by --ep, got {ep}")
        stages_per_rank = self.schedule.partition(":")[2]
        model.stages(self.split.ranks * max(1, int(stages_per_rank) if stages_per_rank.isdecimal() else 1))
        routed = sum(map(model.routed, range(model.layers)))
        if routed and (ep > MAX_EXPERT_RANKS or routed * max(ep * ep, model.experts) > MAX_ROUTES):
            raise ValueError(
                f"cannot simulate {routed} layers of {model.experts:,} experts with --ep {ep}: --ep must be at most "
                f"{MAX_EXPERT_RANKS}, and layers x max(ep^2, experts) must be at most {MAX_ROUTES:,}"
            )
        operations = self.micro_batches * (2 * (model.layers - routed) + 9 * routed)  # see `_WorkloadBuilder._layer`
        if operations > MAX_OPERATIONS:
            most = MAX_OPERATIONS * self.micro_batches // operations
            raise ValueError(f"--micro-batches must be at most {most:,} for this model, got {self.micro_batches:,}")
        if operations * ep > MAX_TASKS:
            raise ValueError(
                f"the step has {operations * ep:,} tasks, but at most {MAX_TASKS:,} can be simulated; lower "
                "--micro-batches or --ep"
            )

    def simulate(self, network: Network, whole: bool = False) -> Outcome:
        """Simulate the training step on a network.

        Args:
            network: The simulated network. It needs the ranks of one replica, or all ranks if `whole` is true.
            whole: Simulate every data-parallel replica instead of only the first.

        Raises:
            ValueError: If the step is invalid or too large; see `check`.
        """
        self.check()
        return _WorkloadBuilder(self, network, self.split.copies if whole else 1).run()

    play = Renamed("simulate")


class _Routing(NamedTuple):
    """The token traffic of one mixture-of-experts layer within an expert-parallel group."""

    tokens: NDArray  # [sharers], number of (token, expert) pairs that each rank computes
    src: Ints  # sender of each message, as an index within the group
    dst: Ints
    copies: NDArray  # number of tokens in each message


class _WorkloadBuilder:
    """Builds the simulator's task graph for one training step, covering `copies` data-parallel replicas."""

    def __init__(self, step: TrainingStep, network: Network, copies: int) -> None:
        self.step, self.model, self.copies = step, step.model, copies
        self.topology, self.work = network.topology, Workload(network)
        self.group = np.arange(step.split.sharers)
        random = np.random.default_rng(step.seed)
        routed = [layer for stage in step.layers for layer in stage if step.model.routed(layer)]
        self.routing = {layer: self._route(random) for layer in routed}
        self.exchanges: dict[tuple[int, int, int], Exchange] = {}

    # --- token routing ---

    def _route(self, random: np.random.Generator) -> _Routing:
        """Return the token traffic of one mixture-of-experts layer, with the popularity of each expert drawn at random.

        Tokens are sent in two hops. A token is first sent once to each host that has one of its experts, to the rank
        with the same local rank as the sender. That rank forwards it within the host to the ranks that hold those
        experts.
        """
        model, near = self.model, self.topology.ranks * self.topology.domain
        popularity = np.exp(self.step.skew * random.standard_normal(model.experts))
        by_rank = (popularity / popularity.sum()).reshape(len(self.group), -1).sum(axis=1)
        host, place = np.divmod(self.group, near)
        by_host = np.bincount(host, by_rank)
        to_host: NDArray = 1 - (1 - by_host) ** model.active  # fraction of tokens routed to each host
        if model.hosts:
            to_host = to_host * min(1.0, model.hosts / float(to_host.sum()))
        to_rank = np.minimum(1 - (1 - by_rank) ** model.active, to_host[host])
        src, dst = (each.ravel() for each in np.meshgrid(self.group, self.group, indexing="ij"))
        apart = host[src] != host[dst]
        shares = np.where(apart, (place[src] == place[dst]) * to_host[host[dst]], len(by_host) * to_rank[dst])
        there = (shares > 0) & (src != dst)
        tokens = by_rank * model.active * model.sequence * len(self.group)
        return _Routing(tokens, src[there], dst[there], shares[there] * model.sequence)

    def _exchange(self, what: str, layer: int, ranks: Ints, nbytes: int, after: Ints) -> Ints:
        """Add one all-to-all (token dispatch or combine) of a mixture-of-experts layer to the simulated task graph.

        It is a single task. Return its index, repeated once for each of `ranks`.
        """
        key = layer, int(ranks[0]), nbytes
        if key not in self.exchanges:
            routing = self.routing[layer]
            sent = routing.copies * nbytes * self.model.hidden
            self.exchanges[key] = self.work.network.exchange(ranks[routing.src], ranks[routing.dst], sent)
        return np.full(len(ranks), self.work.exchange(what, int(ranks[0]), self.exchanges[key], after))

    # --- pipeline actions ---

    def _layer(self, layer: int, kind: str, ranks: Ints, after: list[Ints]) -> Ints:
        """Add simulator tasks for one layer's forward or backward pass on `ranks`; return each rank's last task."""
        model, work, what = self.model, self.work, PASSES[kind]
        parts = np.array([kind == FORWARD, kind in (INPUT, BACKWARD), kind in (WEIGHT, BACKWARD)], float)
        flops = float(np.array(model.flops(layer)) @ parts)
        if layer == model.layers - 1:
            flops += 2 * model.vocabulary * model.hidden * parts.sum()
        seconds = flops * model.sequence / self.topology.flops
        if not model.routed(layer):
            return work.compute(what, ranks, seconds, after)
        experts = 2 * model.expert * parts.sum() * self.routing[layer].tokens / self.topology.flops
        if kind == WEIGHT:
            return work.compute(what, ranks, seconds + experts, after)
        begun = work.compute(what, ranks, seconds if kind == FORWARD else 0.0, after)
        there = self._exchange("tokens to experts", layer, ranks, model.sent, begun)
        computed = work.compute("experts", ranks, experts, [there])
        back = self._exchange("tokens back", layer, ranks, model.returned, computed)
        return back if kind == FORWARD else work.compute(what, ranks, seconds, [back])

    def _action(self, action: Action, ranks: Ints, after: list[Ints]) -> Ints:
        layers = self.step.layers[action.stage % self.step.order.depth]
        for layer in layers if action.kind == FORWARD else reversed(layers):
            after = [self._layer(layer, action.kind, ranks, after)]
        return after[0]

    def _pipeline(self, first: int) -> list[Ints]:
        """Add simulator tasks for all forward and backward passes of one data-parallel replica.

        `first` is the replica's lowest rank. Return the last tasks of each pipeline rank.
        """
        order, done = self.step.order, dict[Action, Ints]()
        ranks = [first + number * len(self.group) + self.group for number in range(len(order.rows))]
        last = [np.full(len(self.group), NONE) for _ in ranks]
        left = [deque(row) for row in order.rows]
        nbytes = self.model.sequence * self.model.hidden * self.model.returned
        while any(left):
            for here, cells in enumerate(left):
                while cells and all(need in done for action in cells[0] for need in order.needs(action)):
                    ends = []
                    for action in cells.popleft():
                        after = [last[here]]
                        for need in order.needs(action):
                            if (there := order.rank_of[need.stage]) != here:
                                sent = self.work.send("between stages", ranks[there], ranks[here], nbytes, [done[need]])
                                after.append(sent)
                        done[action] = self._action(action, ranks[here], after)
                        ends.append(done[action])
                    last[here] = ends[0] if len(ends) == 1 else self.work.compute("", ranks[here], 0.0, ends)
        return last

    # --- gradients ---

    def _gradients(self, stage: int, ranks: Ints, after: Ints) -> None:
        """Add simulator tasks for the gradient all-reduces of the layers that one pipeline rank holds.

        Dense gradients are reduced over all ranks that hold the stage, and expert gradients over the replicas only.
        """
        model, split, size = self.model, self.step.split, self.copies * self.step.split.ranks * len(self.group)
        layers = [layer for number in self.step.held(stage) for layer in self.step.layers[number]]
        own = sum(model.own(layer) for layer in layers) * model.returned
        experts = sum(map(model.routed, layers)) * model.experts * model.expert / split.sharers * model.returned
        next_copy = (ranks + split.ranks * split.sharers) % size
        leaves = self.group == len(self.group) - 1
        around = np.where(leaves, next_copy - len(self.group) + 1, ranks + 1)
        alone = self.copies < split.copies
        for to, far, nbytes, count in (
            (around, leaves & alone, own, split.copies * split.sharers),
            (next_copy, alone, experts, split.copies),
        ):
            if nbytes and count > 1:
                laps = 2 * (count - 1)
                self.work.send("gradients", ranks, to, nbytes * laps / count, [after], far=far, times=laps)

    def run(self) -> Outcome:
        """Build the task graph of the training step, simulate it, and return the outcome."""
        split = self.step.split
        for copy in range(self.copies):
            first = copy * split.ranks * split.sharers
            for stage, last in enumerate(self._pipeline(first)):
                self._gradients(stage, first + stage * split.sharers + self.group, last)
        return self.work.simulate()
