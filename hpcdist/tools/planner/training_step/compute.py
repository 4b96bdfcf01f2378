"""The compute time of a transformer layer: matrix products at a sustained rate, the rest at memory bandwidth."""

from __future__ import annotations

from math import inf
from typing import Any, NamedTuple

import numpy as np

from hpcdist.parallel.pipeline.order import BACKWARD, FORWARD, INPUT, WEIGHT
from hpcdist.simulate.gpus import GPUS
from hpcdist.simulate.topology import Topology
from hpcdist.tools.planner.training_step.config import SELECTIVE, StepConfig

# The parts of each kind of pass: (forward, input gradient, weight gradient).
PARTS = {
    kind: np.array(parts, float)
    for kind, parts in {FORWARD: (1, 0, 0), INPUT: (0, 1, 0), WEIGHT: (0, 0, 1), BACKWARD: (0, 1, 1)}.items()
}
GEMMS = np.array([2, 2, 2])  # FLOPs per parameter and token
ON_ACTIVATIONS = np.array([1, 2, 0])  # relative cost of attention and element-wise kernels
OPTIMIZER_BYTES = 30  # per parameter: Adam reads the gradient, updates three FP32 values and writes a BF16 copy


class KernelCosts(NamedTuple):
    """The constants of the compute model. They are the same for all GPUs and models.

    Attributes:
        fp8: Speed-up of matrix products in FP8. The casts count as element-wise kernels.
        elementwise: Memory traffic of a forward pass, as a multiple of the activations that it stores (fitted). It
            also stands for the lower efficiency of narrow matrix products, which grows in the same way.
        routing: Memory traffic of one routed token in a forward pass, as a multiple of its size. It is read and written
            once to sort it by expert, and once to combine the outputs.
        fp8_elementwise: Share of the `elementwise` traffic that remains in FP8, where the operands of matrix products
            have half the size but must be cast (fitted).
        expert_launch: Time in seconds, per expert of the layer, for which a GPU idles in each pass, while the host
            splits the tokens by expert and launches their kernels (fitted). See `Gpu.grouped_on_device`.
    """

    fp8: float = 2.0
    elementwise: float = 9.5
    routing: float = 4.0
    fp8_elementwise: float = 0.65
    expert_launch: float = 1e-5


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
        self.attention = self.flops * (gpu.attention if gpu else 1.0)
        self.elementwise = costs.elementwise * (costs.fp8_elementwise if step.fp8 else 1.0)
        self.launch = costs.expert_launch * step.model.experts if gpu and not gpu.grouped_on_device else 0.0
        # Per parameter and micro-batch: both passes read the weight, and the gradient is read and written.
        weight = 1 if step.fp8 else 2
        self.weight_bytes = np.array([weight, weight, 2 * step.gradient_bytes])

    def dense(self, layer: int, kind: str, head: bool = True) -> float:
        """Return the time of a pass through `layer` without its routed experts, and through the head after the last."""
        model, parts = self.model, PARTS[kind]
        attention = model.sequence * model.scores / self.attention
        elementwise = self.elementwise * model.activations(layer) / self.hbm
        per_token = model.own(layer) * (GEMMS @ parts) / self.gemm + (attention + elementwise) * (
            ON_ACTIVATIONS @ parts
        )
        if self.step.recompute == SELECTIVE and kind in (INPUT, BACKWARD):
            per_token += attention + elementwise
        weights = model.own(layer) * (self.weight_bytes @ parts) / self.hbm
        seconds = float(per_token * self.step.micro_batch_tokens + weights) / self.tp
        return seconds + (self.head(kind) if head and layer == model.layers - 1 else 0.0)

    def head(self, kind: str) -> float:
        """Return the time of a pass through the output head and the loss, which never use FP8."""
        model, parts = self.model, PARTS[kind]
        logits = self.costs.elementwise * 2 * model.vocabulary / self.hbm
        per_token = model.vocabulary * model.hidden * (GEMMS @ parts) / self.flops + logits * parts[:2].sum()
        return float(per_token) * self.step.micro_batch_tokens / self.tp

    def experts(self, kind: str, tokens: Any) -> Any:
        """Return the time of a pass through a rank's experts of one layer, for `tokens` (token, expert) pairs."""
        model, parts = self.model, PARTS[kind]
        moved = self.elementwise * model.expert_activations + self.costs.routing * 2 * model.hidden
        per_token = model.expert * (GEMMS @ parts) / self.gemm + moved / self.hbm * (ON_ACTIVATIONS @ parts)
        weights = model.experts / self.step.split.sharers * model.expert * (self.weight_bytes @ parts) / self.hbm
        return (per_token * tokens + weights) / self.tp + self.launch * (kind != WEIGHT)

    def optimizer(self, parameters: float) -> float:
        """Return the time to update `parameters` parameters."""
        return parameters * OPTIMIZER_BYTES / self.hbm
