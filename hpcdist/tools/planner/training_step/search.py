"""Search the parallel layouts of a model on a number of GPUs, and rank those that fit in memory by step time."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import product
from math import isqrt
from typing import NamedTuple, TypeVar

from hpcdist.simulate.network import Network
from hpcdist.tools.planner.language_model import LanguageModel
from hpcdist.tools.planner.training_step.config import MAX_EXPERT_RANKS, RECOMPUTE, ParallelDegrees, StepConfig
from hpcdist.tools.planner.training_step.estimate import ONE_F_ONE_B, StepEstimator
from hpcdist.tools.planner.training_step.memory import Memory, least_activations, least_state, peak_memory

MAX_SEQUENCES = 64  # per micro-batch; larger ones are hardly faster
MAX_STAGES_PER_RANK = 8
MAX_PIPELINE_RANKS = 64
SETTLED_ROUNDS = 3  # the activations in flight have peaked after this many micro-batches per pipeline rank

Value = TypeVar("Value")


class Fixed(NamedTuple):
    """The parts of a layout that the search must not vary; None for those that it may. `fsdp` = 0 is all replicas."""

    dp: int | None = None
    fsdp: int | None = None
    tp: int | None = None
    pp: int | None = None
    ep: int | None = None
    schedule: str | None = None
    sequences: int | None = None
    recompute: str | None = None


class Layout(NamedTuple):
    """A training step that fits in memory, with its estimated time in seconds."""

    step: StepConfig
    seconds: float
    memory: Memory


def degrees(model: LanguageModel, gpus: int, batch: int, domain: int, fixed: Fixed) -> Iterator[ParallelDegrees]:
    """Yield the parallelism degrees that use all `gpus` and divide the global `batch`.

    Unless they are fixed, a tensor-parallel group stays within an NVLink domain of `domain` GPUs and splits no
    key-value head, and FSDP shards over all replicas, over those in one domain, or not at all.
    """
    factors = _divisors(gpus)
    heads = model.key_value_heads or model.heads
    pps = [each for each in factors if each <= min(model.layers, MAX_PIPELINE_RANKS)]
    tps = [each for each in factors if not domain % each and not heads % each]
    eps = [each for each in factors if each <= MAX_EXPERT_RANKS and not (model.experts or 1) % each]
    for pp, tp, ep in product(_unless(fixed.pp, pps), _unless(fixed.tp, tps), _unless(fixed.ep, eps)):
        dp, left = divmod(gpus, pp * tp * ep)
        if left or fixed.dp not in (None, dp) or batch % (dp * ep):
            continue
        if model.hidden % tp or model.heads % tp or model.experts % ep or pp > model.layers:
            continue
        shards = {1, dp, max(1, domain // (pp * tp * ep))} if fixed.fsdp is None else {fixed.fsdp or dp}
        yield from (ParallelDegrees(dp, pp, ep, tp, each) for each in sorted(shards) if not dp % each)


def search(
    base: StepConfig,
    splits: list[ParallelDegrees],
    batch: int,
    usable: float,
    place: Callable[[StepConfig], tuple[StepConfig, Network]],
    fixed: Fixed,
) -> list[Layout]:
    """Return the fastest layout that fits for each of `splits`, fastest first.

    Args:
        base: The model, and the settings that all layouts share.
        splits: The parallelism degrees to try.
        batch: Sequences per step, summed over all ranks.
        usable: The memory that a layout may use on one GPU, in bytes.
        place: Returns a step as it can be placed on the cluster, and the network of its first replica.
        fixed: The settings not to vary.
    """
    found = []
    for split in splits:
        sharded = split.shards == 1 and split.copies * split.sharers > 1
        step = replace(base, split=split, schedule=ONE_F_ONE_B, micro_batches=1, shard_optimizer=sharded)
        free = usable - least_state(step)
        variants = (
            [each for each in _variants(step, batch, fixed) if least_activations(each) <= free] if free > 0 else []
        )
        if not variants:
            continue
        step, network = place(step)
        estimator = StepEstimator(step, network)
        if best := _fastest([replace(each, align=step.align) for each in variants], estimator, usable):
            found.append(best)
    return sorted(found, key=lambda layout: (layout.seconds, layout.memory.total))


def _variants(step: StepConfig, batch: int, fixed: Fixed) -> Iterator[StepConfig]:
    """Yield `step` with each schedule, micro-batch size and kind of recomputation."""
    split, layers = step.split, step.model.layers
    own = batch // (split.copies * split.sharers)
    chunks = [each for each in _divisors(-(-layers // split.ranks)) if 1 < each <= MAX_STAGES_PER_RANK]
    schedules = [ONE_F_ONE_B, *(f"interleaved:{each}" for each in chunks if split.ranks > 1)]
    for schedule, sequences, recompute in product(
        _unless(fixed.schedule, schedules),
        _unless(fixed.sequences, [each for each in _divisors(own) if each <= MAX_SEQUENCES]),
        _unless(fixed.recompute, RECOMPUTE),
    ):
        count, left = divmod(own, sequences)
        if left or (schedule != ONE_F_ONE_B and count % split.ranks):
            continue
        variant = replace(step, schedule=schedule, micro_batches=count, sequences=sequences, recompute=recompute)
        if split.ranks * variant.stages_per_rank <= layers:
            yield variant


def _fastest(variants: list[StepConfig], estimator: StepEstimator, usable: float) -> Layout | None:
    for seconds, step in sorted(zip(map(estimator.seconds, variants), variants, strict=True), key=lambda pair: pair[0]):
        settled = replace(step, micro_batches=min(step.micro_batches, SETTLED_ROUNDS * step.split.ranks))
        if (memory := peak_memory(settled, usable)).total <= usable:
            return Layout(step, seconds, memory)
    return None


def _unless(fixed: Value | None, choices: Sequence[Value]) -> Sequence[Value]:
    return choices if fixed is None else [fixed]


def _divisors(number: int) -> list[int]:
    small = [each for each in range(1, isqrt(number) + 1) if not number % each]
    return sorted({*small, *(number // each for each in small)})
