"""The configuration of a simulated training step: the model, its parallelism and the size limits."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property, lru_cache

from hpcdist.parallel.pipeline.order import Order
from hpcdist.parallel.pipeline.schedules import make, passes_of
from hpcdist.simulate.topology import MAX_RESOURCES
from hpcdist.tools.planner.language_model import LanguageModel

RECOMPUTE = NO_RECOMPUTE, SELECTIVE, FULL = "none", "selective", "full"
SKEW = 0.1  # routers are trained to balance their experts, so little imbalance remains
MAX_OPERATIONS = 10**6  # computations and token exchanges of one replica's layers; this many take minutes
MAX_TASKS = 3 * 10**7  # operations x expert-parallel degree x tensor-parallel degree
MAX_EXPERT_RANKS = 4096
MAX_ROUTES = 1 << 28  # pairs of ranks (or experts, if there are more), summed over the mixture-of-experts layers

_order = lru_cache(maxsize=32)(make)  # the layout search tries many steps with the same schedule


@dataclass(frozen=True)
class ParallelDegrees:
    """The parallelism degrees of a job.

    Attributes:
        copies: Data-parallel degree.
        ranks: Pipeline-parallel degree.
        sharers: Expert-parallel degree. Each of these ranks has micro-batches of its own.
        tensor: Tensor-parallel degree, with sequence parallelism.
        shards: Number of data-parallel replicas over which FSDP shards the model; 1 without FSDP.
    """

    copies: int
    ranks: int
    sharers: int
    tensor: int = 1
    shards: int = 1

    @property
    def group(self) -> int:
        """Number of ranks that hold one pipeline stage of one replica."""
        return self.sharers * self.tensor

    @property
    def replica(self) -> int:
        """Number of ranks in one data-parallel replica."""
        return self.ranks * self.group

    @property
    def size(self) -> int:
        """Total number of ranks."""
        return self.copies * self.replica

    @property
    def sharded_over(self) -> tuple[int, int]:
        """Number of ranks over which FSDP shards a (dense, expert) parameter."""
        return (self.shards * self.sharers, self.shards) if self.shards > 1 else (1, 1)


@dataclass(frozen=True)
class StepConfig:
    """The configuration of a training step to simulate.

    Attributes:
        model: The dimensions of the model.
        split: The degrees of parallelism.
        schedule: Name of the pipeline schedule; see `pipeline.schedules`.
        micro_batches: Number of micro-batches per replica and expert-parallel rank.
        skew: Load imbalance between experts, as the standard deviation of the log of their popularity; 0 is uniform.
        seed: Random seed for the popularity of experts.
        sequences: Number of sequences in a micro-batch.
        recompute: Which activations the backward pass recomputes: "none", "selective" (attention, norms and
            activation functions) or "full".
        overlap: Whether gradients are reduced during the last backward pass, instead of after it.
        fp8: Whether the matrix products of the layers use FP8.
        shard_optimizer: Whether the optimizer state is sharded over the data-parallel ranks, as in ZeRO-1.
        align: Whether expert-parallel groups are aligned to NVLink domains; see `placement.slots`.
        tensor_overlap: Whether tensor-parallel collectives overlap the matrix products that they belong to.
        bf16_gradients: Whether gradients are stored and accumulated in BF16, instead of FP32.
    """

    model: LanguageModel
    split: ParallelDegrees
    schedule: str = "1f1b"
    micro_batches: int = 32
    skew: float = SKEW
    seed: int = 0
    sequences: int = 1
    recompute: str = NO_RECOMPUTE
    overlap: bool = True
    fp8: bool = False
    shard_optimizer: bool = False
    align: bool = False
    tensor_overlap: bool = False
    bf16_gradients: bool = False

    @cached_property
    def order(self) -> Order:
        """The pipeline schedule: the order of forward and backward passes on each pipeline rank."""
        return _order(self.schedule, self.split.ranks, self.micro_batches)

    @cached_property
    def layers(self) -> list[range]:
        """The layer indices of each pipeline stage."""
        depth = self.order.depth
        return self.model.stages(depth, [self.order.rank_of[stage] for stage in range(depth)])

    @property
    def stages_per_rank(self) -> int:
        """Number of stages that a micro-batch passes through on each pipeline rank."""
        return passes_of(self.schedule, 1, 1)

    def held(self, rank: int) -> list[int]:
        """Return the indices of the pipeline stages that pipeline rank `rank` holds.

        The DualPipe schedule keeps two copies of each stage. Both have the same index here.
        """
        return sorted({stage % self.order.depth for stage, owner in self.order.rank_of.items() if owner == rank})

    def layers_of(self, rank: int) -> list[int]:
        """Return the indices of the layers that pipeline rank `rank` holds."""
        return [layer for stage in self.held(rank) for layer in self.layers[stage]]

    def parameters(self, layer: int, tables: bool = True) -> tuple[float, float]:
        """Return the (dense, expert) parameters of `layer` on one GPU, before FSDP shards them.

        With `tables`, the first layer includes the embeddings, and the last one the output head. A tied head is a copy
        of the embedding if it is on another pipeline rank.
        """
        model, split = self.model, self.split
        rows = 0
        if tables and layer == 0:
            rows += model.vocabulary + model.positions
        if tables and layer == model.layers - 1 and not (model.tied and split.ranks == 1):
            rows += model.vocabulary
        experts = model.routed(layer) * model.experts * model.expert
        return (model.own(layer) + rows * model.hidden) / split.tensor, experts / split.group

    def updated(self, rank: int) -> float:
        """Return the number of parameters whose optimizer state is on one GPU of pipeline rank `rank`."""
        return self.optimizer_share([*map(self.parameters, self.layers_of(rank))])

    def optimizer_share(self, parameters: list[tuple[float, float]]) -> float:
        """Return how many of some layers' (dense, expert) `parameters` have their optimizer state on one GPU."""
        split = self.split
        over = split.sharded_over
        if self.shard_optimizer and split.shards == 1:
            over = split.copies * split.sharers, split.copies
        return sum(dense / over[0] + experts / over[1] for dense, experts in parameters)

    @property
    def reshards(self) -> bool:
        """Whether FSDP frees a layer's weights after each pass. In a pipeline it keeps them for the whole step."""
        return self.split.shards > 1 and self.split.ranks == 1

    @property
    def micro_batch_tokens(self) -> int:
        """Number of tokens in one micro-batch."""
        return self.model.sequence * self.sequences

    @property
    def tensor_bytes(self) -> float:
        """The mean size of a tensor-parallel collective. In FP8, the all-gathers send one byte per element."""
        element = (1 + self.model.returned) / 2 if self.fp8 else self.model.returned
        return self.micro_batch_tokens * self.model.hidden * element

    @property
    def gradient_bytes(self) -> int:
        """The size of one stored gradient element."""
        return 2 if self.bf16_gradients else 4

    @property
    def operations(self) -> int:
        """Number of computations and token exchanges in one replica's layers; see `WorkloadBuilder._pass`."""
        routed = self.model.routed_layers
        return self.micro_batches * (2 * (self.model.layers - routed) + 9 * routed)

    @property
    def tokens(self) -> int:
        """Number of tokens in the step, summed over all ranks."""
        return self.micro_batch_tokens * self.micro_batches * self.split.copies * self.split.sharers

    def check(self) -> None:
        """Check that the parallelism degrees fit the model, and that the training step is small enough to simulate.

        Raises:
            ValueError: If the experts or the layers cannot be split as asked, or a size limit is exceeded.
        """
        model, ep = self.model, self.split.sharers
        split, group = self.split, self.split.group
        if self.recompute not in RECOMPUTE:
            raise ValueError(f"recompute must be one of {', '.join(RECOMPUTE)}, got {self.recompute!r}")
        if split.copies % split.shards:
            raise ValueError(f"--dp ({split.copies}) must be a multiple of --fsdp, got {split.shards}")
        if model.hidden % split.tensor:
            raise ValueError(f"the hidden size ({model.hidden}) must be divisible by --tp, got {split.tensor}")
        if model.heads % split.tensor:
            raise ValueError(f"the number of heads ({model.heads}) must be divisible by --tp, got {split.tensor}")
        if model.experts % ep:
            raise ValueError(f"the number of experts ({model.experts}) must be divisible by --ep, got {ep}")
        model.stages(split.ranks * self.stages_per_rank)
        routed, operations = model.routed_layers, self.operations
        if routed and (ep > MAX_EXPERT_RANKS or routed * max(ep * ep, model.experts) > MAX_ROUTES):
            raise ValueError(
                f"cannot simulate {routed} layers of {model.experts:,} experts with --ep {ep}: --ep must be at most "
                f"{MAX_EXPERT_RANKS}, and layers x max(ep^2, experts) must be at most {MAX_ROUTES:,}"
            )
        if operations > MAX_OPERATIONS:
            most = MAX_OPERATIONS * self.micro_batches // operations
            raise ValueError(f"--micro-batches must be at most {most:,} for this model, got {self.micro_batches:,}")
        if operations * group > MAX_TASKS:
            raise ValueError(
                f"the step has {operations * group:,} tasks, but at most {MAX_TASKS:,} can be simulated; lower "
                "--micro-batches or --ep" + " or --tp" * (split.tensor > 1)
            )
        if split.size > MAX_RESOURCES:
            raise ValueError(f"--dp x --pp x --ep x --tp must be at most {MAX_RESOURCES:,}, got {split.size:,}")
