"""The compute time of a transformer layer: matrix products at a sustained rate, the rest at memory bandwidth."""

from __future__ import annotations

from math import inf
from typing import Any, NamedTuple

import numpy as np

from hpcdist.parallel.pipeline.order import BACKWARD, FORWARD, INPUT, WEIGHT
from hpcdist.parallel.training_step.config import SELECTIVE, StepConfig
from hpcdist.simulate.gpus import GPUS
from hpcdist.simulate.topology import Topology

# The parts of each kind of pass: (forward, input gradient, weight gradient).
PARTS = {
    kind: np.array(parts, float)
    for kind, parts in {FORWARD: (1, 0, 0), INPUT: (0, 1, 0), WEIGHT: (0, 0, 1), BACKWARD: (0, 1, 1)}.items()
}
GEMMS = np.array([2, 2, 2])  # FLOPs per parameter and token
ON_ACTIVATIONS = np.array([1, 2, 0])  # relative cost of attention and element-wise kernels
WEIGHT_BYTES = np.array([2, 2, 8])  # per parameter and micro-batch: read as BF16, and accumulate an FP32 gradient
OPTIMIZER_BYTES = 30  # per parameter: Adam reads the gradient, updates three FP32 values and writes a BF16 copy


class KernelCosts(NamedTuple):
    """The constants of the compute model. They are the same for all GPUs and models.

    Attributes:
        attention: Rate of fused attention, relative to large matrix products. FlashAttention reaches half of the peak.
        fp8: Speed-up of matrix products in FP8, including the casts. The tensor cores alone give 2.
        elementwise: Memory traffic of a forward pass, as a multiple of the activations that it stores (fitted). It
            also stands for the lower efficiency of narrow matrix products, which grows in the same way.
        routing: Memory traffic of one routed token in a forward pass, as a multiple of its size. It is read and written
            once to sort it by expert, and once to combine the outputs.
    """

    attention: float = 0.7
    fp8: float = 1.5
    elementwise: float = 14.5
    routing: float = 4.0


FITTED = KernelCosts()


class ComputeModel:
    """The compute times of one rank for one micro-batch, in seconds.

    If the topology names no type of GPU, only FLOPs count, and all run at `topology.flops`.

    Raises:
        ValueError: If the step uses FP8 and the GPU does not support it.
    """

    def __init__(self, step: StepConfig, topology: Topology, costs: KernelCosts) -> None:
        gpu = GPUS.get(topology.gpu)
        if step.fp8 and gpu and not gpu.fp8:
            raise ValueError(f"the {topology.gpu} has no FP8 tensor cores; remove --fp8")
        self.step, self.model, self.costs, self.tp = step, step.model, costs, step.split.tensor
        self.flops, self.hbm = topology.flops, gpu.hbm if gpu else inf
        self.gemm = self.flops * (costs.fp8 if step.fp8 else 1.0)
        self.attention = self.flops * (costs.attention if gpu else 1.0)

    def dense(self, layer: int, kind: str, head: bool = True) -> float:
        """Return the time of a pass through `layer` without its routed experts, and through the head after the last."""
        model, parts = self.model, PARTS[kind]
        attention = model.sequence * model.scores / self.attention
        elementwise = self.costs.elementwise * model.activations(layer) / self.hbm
        per_token = model.own(layer) * (GEMMS @ parts) / self.gemm + (attention + elementwise) * (
            ON_ACTIVATIONS @ parts
        )
        if self.step.recompute == SELECTIVE and kind in (INPUT, BACKWARD):
            per_token += attention + elementwise / 2
        if head and layer == model.layers - 1:
            logits = self.costs.elementwise * 2 * model.vocabulary / self.hbm
            per_token += model.vocabulary * model.hidden * (GEMMS @ parts) / self.flops + logits * parts[:2].sum()
        weights = model.own(layer) * (WEIGHT_BYTES @ parts) / self.hbm
        return float(per_token * self.step.micro_batch_tokens + weights) / self.tp

    def experts(self, kind: str, tokens: Any) -> Any:
        """Return the time of a pass through a rank's experts of one layer, for `tokens` (token, expert) pairs."""
        model, parts = self.model, PARTS[kind]
        moved = self.costs.elementwise * model.expert_activations + self.costs.routing * 2 * model.hidden
        per_token = model.expert * (GEMMS @ parts) / self.gemm + moved / self.hbm * (ON_ACTIVATIONS @ parts)
        weights = model.experts / self.step.split.sharers * model.expert * (WEIGHT_BYTES @ parts) / self.hbm
        return (per_token * tokens + weights) / self.tp

    def optimizer(self, parameters: float) -> float:
        """Return the time to update `parameters` parameters."""
        return parameters * OPTIMIZER_BYTES / self.hbm
