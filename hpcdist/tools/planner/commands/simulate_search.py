"""`hpcdist simulate --search`: rank the layouts of a training step that fit in memory."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import click
from rich.console import Console
from rich.markup import escape
from rich.table import Column, Table

from hpcdist.simulate.gpus import GIB
from hpcdist.tools.planner.commands.simulate_cluster import ClusterOptions
from hpcdist.tools.planner.commands.simulate_scope import GivenOptions, cluster_reasons, model_reasons
from hpcdist.tools.planner.commands.simulate_step import StepOptions, placed, step_figures
from hpcdist.tools.planner.training_step import ParallelDegrees, memory
from hpcdist.tools.planner.training_step.config import NO_RECOMPUTE, StepConfig
from hpcdist.tools.planner.training_step.estimate import ONE_F_ONE_B, has_estimate
from hpcdist.tools.planner.training_step.search import Fixed, degrees, search
from hpcdist.util.sampling import digits

DEFAULT_TOPOLOGY = "h100"
SHOWN = 10  # layouts in the table; the JSON has all


def search_layouts(
    asked: StepOptions, gpus: int | None, place: ClusterOptions, given: GivenOptions
) -> list[dict[str, Any]]:
    """Return the figures of the layouts that fit, fastest first. The `given` options are not varied."""
    if gpus is None or asked.batch is None:
        raise ValueError("--search needs the number of GPUs, -n, and --global-batch")
    given.refuse(["micro_batches"], "does not apply to --search, where --global-batch determines it")
    given.refuse(["timeline", "stragglers", "slow", "jitter"], "needs a single layout; remove --search")
    if not has_estimate(asked.schedule):
        raise ValueError(f"--search supports --schedule 1f1b and interleaved:N, got {asked.schedule!r}")
    fixed = Fixed(**{name: getattr(asked, name) for name in Fixed._fields if name in given})
    if asked.shard_optimizer and fixed.fsdp is None:
        fixed = fixed._replace(fsdp=1)
    base, topology = asked.step(ParallelDegrees(1, 1, 1), 1, place.seed), place.for_training(gpus)
    if not (capacity := memory.capacity(topology)):
        raise ValueError("--search needs a --topology that sets gpu or gpu_memory")
    splits = list(degrees(base.model, gpus, asked.batch, topology.domain_ranks, fixed))
    if not splits:
        raise ValueError(
            f"no layout uses all {gpus:,} GPUs: --dp x --pp x --ep x --tp must equal -n, --dp x --ep must divide "
            f"--global-batch ({asked.batch:,}), --tp the heads and --ep the experts"
        )
    usable = capacity * (1 - asked.margin)
    layouts = search(base, splits, asked.batch, usable, lambda step: placed(step, place), fixed)
    if not layouts:
        advice = "a shorter --sequence-length" + ", --bf16-gradients" * (not asked.bf16_gradients)
        raise ValueError(
            f"no layout fits in {usable / GIB:.1f} GiB per GPU ({capacity / GIB:.0f} GiB less the --memory-margin)"
            + " and agrees with the given degrees, schedule and micro-batch size" * (fixed != Fixed())
            + f"; try more GPUs, {advice}"
        )
    reasons = cluster_reasons(place, topology, bool(base.model.experts and base.skew)) | model_reasons(base, topology)
    reasons["tensor_overlap"] = "without --tp" * all(split.tensor == 1 for split in splits)
    reasons["shard_optimizer"] = "with --fsdp" * all(split.shards > 1 for split in splits)
    warnings = given.without_effect(reasons)
    return [
        {
            "name": asked.model,
            "time_s": seconds,
            "options": _options(step),
            "layout": _layout(step),
            "warnings": warnings,
        }
        | step_figures(step, seconds, peak, topology, asked.margin)
        for step, seconds, peak in layouts
    ]


def with_default_topology(place: ClusterOptions) -> ClusterOptions:
    """Return `place` with the default GPUs of a search, if it names no cluster."""
    return place if place.topology or place.cluster else replace(place, topology=DEFAULT_TOPOLOGY)


def _layout(step: StepConfig) -> dict[str, Any]:
    split = step.split
    return {
        "dp": split.copies,
        "fsdp": split.shards,
        "tp": split.tensor,
        "pp": split.ranks,
        "ep": split.sharers,
        "schedule": step.schedule,
        "micro_batch_size": step.sequences,
        "recompute": step.recompute,
    }


def _options(step: StepConfig) -> str:
    """Return the options that select the layout of `step` in place of --search."""
    plain = 1, ONE_F_ONE_B, NO_RECOMPUTE
    flags = [f"--{name.replace('_', '-')} {value}" for name, value in _layout(step).items() if value not in plain]
    return " ".join(flags + ["--shard-optimizer"] * step.shard_optimizer)


def print_layouts(found: Sequence[dict[str, Any]], cluster: str) -> None:
    """Print a table of the fastest layouts, and the options of the first."""
    best = found[0]
    names = [name for name in best["layout"] if name != "ep" or any(each["layout"]["ep"] > 1 for each in found)]
    headings = [
        *(name.replace("_size", "").replace("_", "-") for name in names),
        "step [s]",
        "tokens/s",
        "memory [GiB]",
    ]
    table = Table(*(Column(escape(heading), justify="right") for heading in headings), box=None, pad_edge=False)
    for each in found[:SHOWN]:
        figures = digits(each["time_s"]), f"{each['tokens_per_s']:,.0f}", f"{each['memory_bytes']['total'] / GIB:.1f}"
        table.add_row(*(str(each["layout"][name]) for name in names), *figures)
    usable = best["memory_bytes"]["capacity"] * (1 - best["memory_margin"]) / GIB
    click.echo(
        f"Layouts on {best['ranks']:,} GPUs ({cluster}) that fit in {usable:.1f} GiB: {len(found)}, fastest first"
    )
    Console(width=110).print(table)
    click.echo(f"Fastest: {best['options']}")
    if best["idle_gpus"]:
        click.echo(f"Aligning its expert groups to NVLink domains leaves {best['idle_gpus']} further GPUs idle")
