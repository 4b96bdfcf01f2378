"""The peak memory of each GPU in a training step with BF16 activations and Adam.

The estimate follows Korthikanti et al., "Reducing Activation Recomputation in Large Transformer Models", MLSys 2023,
with sequence parallelism and fused attention. It leaves out the CUDA context, NCCL's buffers and fragmentation,
for which the memory check keeps a margin.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from hpcdist.parallel.pipeline.order import BACKWARD, FORWARD, WEIGHT
from hpcdist.simulate.gpus import GPUS
from hpcdist.simulate.topology import Topology
from hpcdist.tools.planner.language_model import LanguageModel
from hpcdist.tools.planner.training_step.config import FULL, SELECTIVE, StepConfig

# Bytes per parameter. Without FSDP the optimizer also holds FP32 master weights; FSDP shards the FP32 weights instead.
BF16, FP32, ADAM = 2, 4, 8
LOGIT_BYTES = BF16 + FP32  # the logits, and their copy for the loss
PREFETCHED = 2  # layers that FSDP has gathered at a time
AFTER_SELECTIVE = 2 / 3  # share of the activations left if norms and activation functions are recomputed
MARGIN = 0.1  # share of a GPU's memory that a layout should leave free


class Memory(NamedTuple):
    """The peak memory in bytes of one GPU of the pipeline rank `rank`."""

    rank: int
    weights: float
    gradients: float
    optimizer: float
    activations: float

    @property
    def total(self) -> float:
        """The sum of all parts."""
        return self.weights + self.gradients + self.optimizer + self.activations


def capacity(topology: Topology) -> float:
    """Return the memory of one GPU in bytes, or 0 if the topology does not say."""
    return topology.gpu_memory or (GPUS[topology.gpu].memory if topology.gpu else 0.0)


def peak_memory(step: StepConfig, limit: float = inf) -> Memory:
    """Return the peak memory of the GPUs that need the most, or of the first ones that need more than `limit`."""
    found = []
    for rank in (step.split.ranks - 1, *range(step.split.ranks - 1)):  # the ends of a pipeline need the most
        found.append(
            Memory(rank, *_state(step, [*map(step.parameters, step.layers_of(rank))]), _activations(step, rank))
        )
        if found[-1].total > limit:
            break
    return max(found, key=lambda memory: (memory.total, -memory.rank))


def least_activations(step: StepConfig) -> float:
    """Return a lower bound of the first pipeline rank's activations in plain or interleaved 1F1B."""
    model, split = step.model, step.split
    layers = model.layers // split.ranks * min(step.micro_batches, split.ranks)
    kept = min(_kept(step, layer) for layer in (0, model.layers - 1))
    return layers * kept * step.micro_batch_tokens / split.tensor


def least_state(step: StepConfig) -> float:
    """Return a lower bound of the first pipeline rank's weights, gradients and optimizer state, for any schedule."""
    model, split = step.model, step.split
    layers = model.layers // split.ranks
    dense = layers if not model.experts else min(layers, model.dense)
    # The rank may hold any mix of dense layers and layers with experts.
    mixes = ([0] * count + [model.layers - 1] * (layers - count) for count in {0, dense})
    return min(sum(_state(step, [step.parameters(layer, tables=False) for layer in mix])) for mix in mixes)


def advice(step: StepConfig, memory: Memory) -> str:
    """Return the options that reduce the largest part of `memory`."""
    if memory.activations > memory.total / 2:
        options = {"--recompute full": step.recompute != FULL, "a smaller --micro-batch-size": step.sequences > 1}
    else:
        sharded = step.split.shards > 1
        options = {"--fsdp": not sharded, "--shard-optimizer": not sharded and not step.shard_optimizer}
        options |= {"--bf16-gradients": not step.bf16_gradients}
        options |= {"a larger --fsdp": sharded, "a larger --pp": True, "a larger --ep": bool(step.model.experts)}
    return (
        ", ".join(name for name, helps in options.items() if helps) + " or " * any(options.values()) + "a larger --tp"
    )


def _state(step: StepConfig, parameters: list[tuple[float, float]]) -> tuple[float, float, float]:
    """Return the bytes of (weights, gradients, optimizer state) for layers with these (dense, expert) parameters."""
    layers, updated = [*map(sum, parameters)], step.optimizer_share(parameters)
    if step.split.shards == 1:
        return BF16 * sum(layers), step.gradient_bytes * sum(layers), (FP32 + ADAM) * updated
    gathered = PREFETCHED * max(layers) if step.reshards else sum(layers)
    return FP32 * updated + BF16 * gathered, step.gradient_bytes * updated + BF16 * gathered, ADAM * updated


def _stored(model: LanguageModel, layer: int) -> float:
    """Return the bytes per token that the backward pass of `layer` needs."""
    routed = model.active * (model.expert_activations + BF16 * model.hidden)
    return model.activations(layer) + routed * model.routed(layer)


def _kept(step: StepConfig, layer: int) -> float:
    """Return the part of `_stored` that is not recomputed."""
    if step.recompute == FULL:
        return BF16 * step.model.hidden
    return _stored(step.model, layer) * (AFTER_SELECTIVE if step.recompute == SELECTIVE else 1.0)


def _activations(step: StepConfig, rank: int) -> float:
    """Return the most bytes of activations that the micro-batches in flight hold at once."""
    model, depth = step.model, step.order.depth
    stages = {stage: sum(_kept(step, layer) for layer in step.layers[stage]) for stage in step.held(rank)}
    if depth - 1 in stages:
        stages[depth - 1] += LOGIT_BYTES * model.vocabulary
    held = most = 0.0
    for action in (action for cell in step.order.rows[rank] for action in cell):
        held += stages[action.stage % depth] * ((action.kind == FORWARD) - (action.kind in (BACKWARD, WEIGHT)))
        most = max(most, held)
    recomputed = max(_stored(model, layer) - _kept(step, layer) for layer in step.layers_of(rank))
    return (most + max(0.0, recomputed)) * step.micro_batch_tokens / step.split.tensor
