"""`hpcdist simulate --model`: the options of a training step, and its simulation."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, TypeVar

import click
import numpy as np

from hpcdist.parallel.pipeline.schedules import NAMES
from hpcdist.simulate.gpus import GIB
from hpcdist.simulate.libraries import EXPECTED_ERROR
from hpcdist.simulate.network import Network
from hpcdist.simulate.request import SimulationResult
from hpcdist.simulate.topology import Topology
from hpcdist.tools.planner.commands.simulate_cluster import ClusterOptions
from hpcdist.tools.planner.commands.simulate_scope import GivenOptions, cluster_reasons, layout_reasons
from hpcdist.tools.planner.hugging_face import DEFAULT_SEQUENCE
from hpcdist.tools.planner.language_model import MODELS, LanguageModel
from hpcdist.tools.planner.language_model import model as model_of
from hpcdist.tools.planner.training_step import ParallelDegrees, TrainingStep, memory
from hpcdist.tools.planner.training_step.config import NO_RECOMPUTE, RECOMPUTE, SKEW, StepConfig
from hpcdist.tools.planner.training_step.placement import slots, slots_needed
from hpcdist.util.parameters import Finite, options

Step = TypeVar("Step", bound=StepConfig)
ALL_REPLICAS = 0  # the value of --fsdp without a number

step_options = options(
    click.option(
        "--model",
        help=f"Simulate a training step of this model: {', '.join(MODELS)}, a Hugging Face config.json, or FILE.toml.",
    ),
    click.option(
        "--search",
        is_flag=True,
        help="Rank the layouts on -n GPUs that fit in memory by step time. Layout options that are given stay fixed, "
        "and --topology defaults to h100.",
    ),
    click.option(
        "--global-batch",
        "batch",
        type=click.IntRange(1, 1 << 30),
        help="Sequences per training step, summed over all GPUs. It determines --micro-batches.",
    ),
    click.option(
        "--sequence-length",
        "sequence",
        type=click.IntRange(1, 1 << 30),
        help=f"Tokens per sequence.  [default: the model's; from a config.json at most {DEFAULT_SEQUENCE}]",
    ),
    click.option(
        "--dp", type=click.IntRange(1), help="Data-parallel degree.  [default: -n / (pp x ep x tp), or --fsdp, or 1]"
    ),
    click.option(
        "--fsdp",
        type=click.IntRange(ALL_REPLICAS),
        is_flag=False,
        flag_value=ALL_REPLICAS,
        default=1,
        metavar="[N]",
        help="Shard weights, gradients and optimizer state over all --dp replicas, or over groups of N of them.",
    ),
    click.option("--tp", type=click.IntRange(1), default=1, help="Tensor-parallel degree."),
    click.option("--pp", type=click.IntRange(1), default=1, help="Pipeline-parallel degree."),
    click.option("--ep", type=click.IntRange(1), default=1, help="Expert-parallel degree."),
    click.option("--schedule", default="1f1b", help=f"Pipeline schedule: {', '.join(NAMES)}."),
    click.option(
        "--micro-batches",
        type=click.IntRange(1),
        default=32,
        help="Micro-batches per data-parallel replica and training step.",
    ),
    click.option(
        "--micro-batch-size", "sequences", type=click.IntRange(1, 1 << 20), default=1, help="Sequences per micro-batch."
    ),
    click.option(
        "--recompute",
        type=click.Choice(RECOMPUTE),
        default=NO_RECOMPUTE,
        help="Activation recomputation: selective repeats attention, norms and activation functions in the backward "
        "pass, and full repeats the whole forward pass.",
    ),
    click.option(
        "--overlap/--no-overlap",
        default=True,
        help="Reduce each layer's gradients during the backward pass, or all of them after it.",
    ),
    click.option("--fp8", is_flag=True, help="Run the matrix products of the layers in FP8."),
    click.option(
        "--tp-overlap",
        "tensor_overlap",
        is_flag=True,
        help="Overlap tensor-parallel collectives with matrix products, like Megatron's --tp-comm-overlap.",
    ),
    click.option("--bf16-gradients", is_flag=True, help="Store and accumulate gradients in BF16 instead of FP32."),
    click.option(
        "--memory-margin",
        "margin",
        type=Finite(0, 0.9),
        default=memory.MARGIN,
        help="Fraction of GPU memory to leave free for the CUDA context, NCCL's buffers and fragmentation.",
    ),
    click.option("--shard-optimizer", is_flag=True, help="Shard the optimizer state over the replicas, as in ZeRO-1."),
    click.option(
        "--align/--no-align",
        default=True,
        help="Keep each expert-parallel group within one multi-host NVLink domain, even if GPUs stay idle.",
    ),
    click.option(
        "--skew",
        type=Finite(0, 5),
        default=SKEW,
        help="Load imbalance between the experts of a mixture-of-experts model, as the sigma of a log-normal "
        "distribution. With 0, all experts get the same number of tokens.",
    ),
)


@dataclass(frozen=True)
class StepOptions:
    """The command-line options that describe a training step."""

    model: str
    search: bool
    batch: int | None
    sequence: int | None
    dp: int | None
    fsdp: int
    tp: int
    pp: int
    ep: int
    schedule: str
    micro_batches: int
    sequences: int
    recompute: str
    overlap: bool
    fp8: bool
    tensor_overlap: bool
    bf16_gradients: bool
    margin: float
    shard_optimizer: bool
    align: bool
    skew: float

    @cached_property
    def language_model(self) -> LanguageModel:
        """The dimensions of the model."""
        return model_of(self.model, self.sequence)

    def step(self, split: ParallelDegrees, micro_batches: int, seed: int) -> TrainingStep:
        """Return the training step with these options."""
        return TrainingStep(
            self.language_model,
            split,
            schedule=self.schedule,
            micro_batches=micro_batches,
            skew=self.skew,
            seed=seed,
            sequences=self.sequences,
            recompute=self.recompute,
            overlap=self.overlap,
            fp8=self.fp8,
            shard_optimizer=self.shard_optimizer,
            align=self.align,
            tensor_overlap=self.tensor_overlap,
            bf16_gradients=self.bf16_gradients,
        )

    def degrees(self, gpus: int | None) -> ParallelDegrees:
        """Return the parallelism degrees. The number of GPUs, if given, determines the data-parallel one."""
        dp, replica = self.dp, self.pp * self.ep * self.tp
        if gpus is not None:
            if dp and gpus != dp * replica:
                raise ValueError(f"-n must equal --dp x --pp x --ep x --tp ({dp * replica:,}), got {gpus:,}")
            if gpus % replica:
                raise ValueError(f"-n must be a multiple of --pp x --ep x --tp ({replica:,}), got {gpus:,}")
            dp = gpus // replica
        if self.fsdp == ALL_REPLICAS and dp is None:
            raise ValueError("--fsdp needs the number of replicas to shard over: give --fsdp N, or --dp N --fsdp")
        dp = dp or self.fsdp
        return ParallelDegrees(dp, self.pp, self.ep, self.tp, self.fsdp or dp)

    def micro_batches_of(self, split: ParallelDegrees, given: GivenOptions) -> int:
        """Return the number of micro-batches, which the global batch determines if it is given."""
        if self.batch is None:
            return self.micro_batches
        at_once = split.copies * split.sharers * self.sequences
        count, left = divmod(self.batch, at_once)
        if left:
            raise ValueError(
                f"--global-batch must be a multiple of --dp x --ep x --micro-batch-size ({at_once:,}), "
                f"got {self.batch:,}"
            )
        if "micro_batches" in given and count != self.micro_batches:
            raise ValueError(f"--global-batch {self.batch} needs --micro-batches {count}, got {self.micro_batches}")
        return count


def placed(step: Step, place: ClusterOptions) -> tuple[Step, Network]:
    """Return `step`, not aligned if the cluster lacks the GPUs for that, and the network of its first replica."""
    split = step.split
    topology = place.for_training(split.size)
    occupied = slots_needed(step, topology, split.copies)
    if occupied > split.size:
        if occupied > place.capacity:
            step, occupied = replace(step, align=False), split.size
        topology = place.of(occupied)
    topology = topology.of(slots_needed(step, topology, 1))
    gpus = slots(step, topology, np.arange(split.replica))
    return step, place.network(topology, gpus)


def simulate_step(asked: StepOptions, gpus: int | None, place: ClusterOptions, given: GivenOptions) -> SimulationResult:
    """Simulate one training step. Only one data-parallel replica is simulated, as all are equal."""
    split = asked.degrees(gpus)
    wanted = asked.step(split, asked.micro_batches_of(split, given), place.seed)
    topology = place.for_training(split.size)
    wanted.check()
    step, network = placed(wanted, place)
    outcome, peak = step.simulate(network), memory.peak_memory(step)
    warnings = []
    if step.align != wanted.align:
        warnings.append(
            "expert groups straddle NVLink domains, because aligning them takes "
            f"{slots_needed(wanted, topology, split.copies):,} GPUs and the topology has {place.capacity:,}"
        )
    warnings += _memory_warnings(step, peak, memory.capacity(topology), asked.margin)
    if split.tensor > topology.domain_ranks:
        warnings.append(f"--tp {split.tensor} spans several hosts, so its collectives cross the network in every layer")
    random_experts = bool(step.model.experts and step.skew and split.sharers > 1)
    reasons = cluster_reasons(place, topology, random_experts) | layout_reasons(step, topology)
    more = step_figures(step, outcome.seconds, peak, topology, asked.margin) | {
        "layers_per_rank": [len(step.layers_of(rank)) for rank in range(split.ranks)],
        "layers_per_stage": [*map(len, step.layers)],
        "warnings": warnings + given.without_effect(reasons),
    }
    degrees = f"{split.copies} x {split.ranks} x {split.sharers}"
    if split.tensor > 1:
        degrees += f" x {split.tensor}"
    return SimulationResult(f"{asked.model}, {step.schedule}, {degrees} GPUs", outcome.seconds, outcome, more)


def step_figures(
    step: StepConfig, seconds: float, peak: memory.Memory, topology: Topology, margin: float
) -> dict[str, Any]:
    """Return the figures that the JSON of a simulation and of a search have in common."""
    split, parts = step.split, peak._asdict()
    return {
        "ranks": split.size,
        "idle_gpus": slots_needed(step, topology, split.copies) - split.size,
        "parameters": round(step.model.parameters),
        "active_parameters": round(step.model.active_parameters),
        "sequence_length": step.model.sequence,
        "global_batch": step.tokens // step.model.sequence,
        "tokens_per_s": step.tokens / seconds,
        "memory_pipeline_rank": parts.pop("rank"),
        "memory_bytes": {**parts, "total": peak.total, "capacity": memory.capacity(topology) or None},
        "memory_margin": margin,
        "expected_error": EXPECTED_ERROR["step"],
    }


def describe_model(figures: dict[str, Any]) -> str:
    """Return a line with the size of the model and of the batch."""
    total, active = figures["parameters"], figures["active_parameters"]
    size = f"{total:,} parameters ({active:,} active)" if active < total else f"{total:,} parameters"
    return f"Model: {size}; global batch: {figures['global_batch']:,} x {figures['sequence_length']:,} tokens"


def _memory_warnings(step: StepConfig, peak: memory.Memory, capacity: float, margin: float) -> list[str]:
    if not capacity:
        return ["the topology sets neither gpu nor gpu_memory, so it is not checked whether the layout fits"]
    if peak.total <= capacity * (1 - margin):
        return []
    needs, advice = f"it needs {peak.total / GIB:,.1f} GiB per GPU", memory.advice(step, peak)
    if peak.total > capacity:
        return [f"this layout DOES NOT FIT: {needs}, and a GPU has {capacity / GIB:.0f} GiB; try {advice}"]
    return [
        f"this layout may run out of memory: {needs}, which leaves less than the --memory-margin of {margin:.0%} of "
        f"{capacity / GIB:.0f} GiB; try {advice}"
    ]
