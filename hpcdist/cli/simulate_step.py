"""`hpcdist simulate --model`: the options of a training step, and its simulation."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import click
import numpy as np

from hpcdist.cli.simulate_cluster import ClusterOptions
from hpcdist.parallel.language_model import MODELS
from hpcdist.parallel.language_model import model as model_of
from hpcdist.parallel.pipeline.schedules import NAMES
from hpcdist.parallel.training_step import ParallelDegrees, TrainingStep, memory
from hpcdist.parallel.training_step.config import NO_RECOMPUTE, RECOMPUTE, SKEW
from hpcdist.parallel.training_step.placement import slots, slots_needed
from hpcdist.simulate.gpus import GIB
from hpcdist.simulate.request import SimulationResult
from hpcdist.simulate.topology import Topology
from hpcdist.util.parameters import Finite, options

ALL_REPLICAS = 0  # the value of --fsdp without a number

step_options = options(
    click.option("--model", help=f"Simulate a training step of this model: {', '.join(MODELS)} or FILE.toml."),
    click.option("--dp", type=click.IntRange(1), help="Data-parallel degree.  [default: --fsdp, or 1]"),
    click.option(
        "--fsdp",
        type=click.IntRange(ALL_REPLICAS),
        is_flag=False,
        flag_value=ALL_REPLICAS,
        default=1,
        metavar="[N]",
        help="Shard weights, gradients and optimizer state over all --dp replicas, or over groups of N of them.",
    ),
    click.option("--tp", type=click.IntRange(1), default=1, show_default=True, help="Tensor-parallel degree."),
    click.option("--pp", type=click.IntRange(1), default=1, show_default=True, help="Pipeline-parallel degree."),
    click.option("--ep", type=click.IntRange(1), default=1, show_default=True, help="Expert-parallel degree."),
    click.option("--schedule", default="1f1b", show_default=True, help=f"Pipeline schedule: {', '.join(NAMES)}."),
    click.option(
        "--micro-batches",
        type=click.IntRange(1),
        default=32,
        show_default=True,
        help="Micro-batches per data-parallel replica and training step.",
    ),
    click.option(
        "--micro-batch-size",
        "sequences",
        type=click.IntRange(1, 1 << 20),
        default=1,
        show_default=True,
        help="Sequences per micro-batch.",
    ),
    click.option(
        "--recompute",
        type=click.Choice(RECOMPUTE),
        default=NO_RECOMPUTE,
        show_default=True,
        help="Activation recomputation: selective repeats attention, norms and activation functions in the backward "
        "pass, and full repeats the whole forward pass.",
    ),
    click.option(
        "--overlap/--no-overlap",
        default=True,
        show_default=True,
        help="Reduce each layer's gradients during the backward pass, or all of them after it.",
    ),
    click.option("--fp8", is_flag=True, help="Run the matrix products of the layers in FP8."),
    click.option("--shard-optimizer", is_flag=True, help="Shard the optimizer state over the replicas, as in ZeRO-1."),
    click.option(
        "--align/--no-align",
        default=True,
        show_default=True,
        help="Keep each expert-parallel group within one multi-host NVLink domain, even if GPUs stay idle.",
    ),
    click.option(
        "--skew",
        type=Finite(0, 5),
        default=SKEW,
        show_default=True,
        help="Load imbalance between the experts of a mixture-of-experts model, as the sigma of a log-normal "
        "distribution. With 0, all experts get the same number of tokens.",
    ),
)


def simulate_step(
    name: str, place: ClusterOptions, dp: int | None, fsdp: int, tp: int, pp: int, ep: int, **settings: Any
) -> SimulationResult:
    """Simulate one training step of the model `name`. Only one data-parallel replica is simulated, as all are equal.

    `settings` are further fields of `StepConfig`.
    """
    if fsdp == ALL_REPLICAS and dp is None:
        raise ValueError("--fsdp needs the number of replicas to shard over: give --fsdp N, or --dp N --fsdp")
    dp = dp or fsdp
    split = ParallelDegrees(dp, pp, ep, tp, fsdp or dp)
    step = TrainingStep(model_of(name), split, seed=place.seed, **settings)
    topology = place.of(split.size)
    step.check()
    if not topology.flops:
        raise ValueError(
            "a training step needs a --topology that sets gpu or flops (the FLOP/s of one rank), such as h100"
        )
    warnings = []
    occupied = slots_needed(step, topology, dp)
    if occupied > place.capacity:
        warnings.append(
            f"expert groups straddle NVLink domains, because aligning them takes {occupied:,} GPUs and the topology "
            f"has {place.capacity:,}"
        )
        step, occupied = replace(step, align=False), split.size
    topology = place.of(occupied).of(slots_needed(step, topology, 1))
    gpus = slots(step, topology, np.arange(split.replica))
    outcome = step.simulate(place.network(topology, gpus if step.align and occupied > split.size else None))
    peak = memory.peak_memory(step)
    warnings += _memory_warnings(step, peak, topology)
    if tp > topology.domain_ranks:
        warnings.append(f"--tp {tp} spans several hosts, so its collectives cross the network in every layer")
    more: dict[str, Any] = {
        "ranks": split.size,
        "idle_gpus": occupied - split.size,
        "tokens_per_s": step.tokens / outcome.seconds,
        "memory_bytes": {**peak._asdict(), "total": peak.total, "capacity": memory.capacity(topology) or None},
        "warnings": warnings,
    }
    more["memory_pipeline_rank"] = more["memory_bytes"].pop("rank")
    degrees = " x ".join(map(str, (dp, pp, ep, tp)[: 3 + (tp > 1)]))
    return SimulationResult(f"{name}, {step.schedule}, {degrees} GPUs", outcome.seconds, outcome, more)


def _memory_warnings(step: TrainingStep, peak: memory.Memory, topology: Topology) -> list[str]:
    if not (capacity := memory.capacity(topology)):
        return ["the topology sets neither gpu nor gpu_memory, so it is not checked whether the layout fits"]
    if peak.total <= capacity:
        return []
    return [
        f"this layout DOES NOT FIT: it needs {peak.total / GIB:,.1f} GiB per GPU, and a GPU has "
        f"{capacity / GIB:.0f} GiB; try {memory.advice(step, peak)}"
    ]
