"""Analytic transformer models for the simulator: parameter counts, FLOPs and message sizes per layer."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import msgspec
import numpy as np
from numpy.typing import NDArray

from hpcdist.simulate.toml_tables import Amount, Count, PositiveCount, convert
from hpcdist.util.text_files import TextFileError, parse_toml, printable, read_text, suffix_of

MAX_LAYERS = 10_000


class LanguageModel(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The dimensions of a transformer, from which the simulator derives compute time and traffic.

    Attributes:
        layers: Number of transformer layers.
        hidden: Hidden size, in elements per token.
        attention: Number of attention parameters per layer.
        scores: Number of attention heads times (key size + value size). It determines the FLOPs of attention.
        mlp: Number of MLP parameters in a dense layer.
        vocabulary: Vocabulary size.
        sequence: Sequence length in tokens.
        experts: Number of routed experts per mixture-of-experts (MoE) layer; 0 for a dense model.
        expert: Number of parameters per expert.
        active: Number of routed experts per token (top-k).
        shared: Number of shared experts, which process every token.
        dense: Number of leading layers that have no experts.
        hosts: Maximum number of hosts that one token is routed to; 0 for no limit.
        sent: Bytes per element of a token that is dispatched to experts.
        returned: Bytes per element of expert outputs, of activations between stages, and of gradients.
    """

    layers: Annotated[int, msgspec.Meta(ge=1, le=MAX_LAYERS, description=f"an integer from 1 to {MAX_LAYERS:,}")]
    hidden: PositiveCount
    attention: Amount
    scores: Amount
    mlp: Amount
    vocabulary: Count
    sequence: PositiveCount
    experts: Count = 0
    expert: Amount = 0.0
    active: Count = 0
    shared: Count = 0
    dense: Count = 0
    hosts: Count = 0
    sent: PositiveCount = 2
    returned: PositiveCount = 2

    @property
    def parameters(self) -> float:
        """Total number of parameters, including the embedding and the output head."""
        head = 2 * self.vocabulary * self.hidden
        return head + sum(
            self.own(layer) + self.experts * self.expert * self.routed(layer) for layer in range(self.layers)
        )

    def routed(self, layer: int) -> bool:
        """Return whether `layer` is a mixture-of-experts layer."""
        return bool(self.experts) and layer >= self.dense

    def own(self, layer: int) -> float:
        """Return the number of parameters in `layer`, excluding the routed experts of a mixture-of-experts layer."""
        return self.attention + (self.shared * self.expert if self.routed(layer) else self.mlp)

    def activations(self, layer: int) -> float:
        """Return the bytes per token that `layer` stores for the backward pass, excluding routed experts.

        These are the inputs and outputs of its two norms, and one value per row or column of each weight matrix.
        """
        return 2 * (4 * self.hidden + self.own(layer) / self.hidden)

    @property
    def expert_activations(self) -> float:
        """The bytes that an expert stores per token for the backward pass, excluding its input."""
        return 2 * self.expert / self.hidden

    def flops(self, layer: int) -> tuple[float, float, float]:
        """Return the FLOPs per token of `layer` as (forward, input gradient, weight gradient).

        Routed experts are excluded. With causal attention a token attends to half of the sequence on average, and the
        backward pass of attention costs twice as much as its forward pass.
        """
        weights, scores = 2 * self.own(layer), self.sequence * self.scores
        return weights + scores, weights + 2 * scores, weights

    def stages(self, count: int) -> list[range]:
        """Partition the layers into `count` contiguous pipeline stages with about equal FLOPs.

        The output head counts as part of the last layer.

        Raises:
            ValueError: If `count` is not between 1 and the number of layers.
        """
        if not 1 <= count <= self.layers:
            raise ValueError(f"cannot split {self.layers} layers into {count} pipeline stages; use 1 to {self.layers}")
        work = np.array(
            [
                sum(self.flops(layer)) + 6 * self.active * self.expert * self.routed(layer)
                for layer in range(self.layers)
            ]
        )
        work[-1] += 6 * self.vocabulary * self.hidden
        return [range(*each) for each in _balanced_partition(work, count)]


def _balanced_partition(work: NDArray, count: int) -> list[tuple[int, int]]:
    """Partition `work` into `count` non-empty (start, stop) ranges, minimizing the largest sum by bisection."""
    low, high = work.max(), work.sum()
    for _ in range(50):
        middle = (low + high) / 2
        low, high = (low, middle) if len(_greedy_partition(work, middle)) <= count else (middle, high)
    parts = _greedy_partition(work, high * (1 + 1e-9))
    while len(parts) < count:  # the bound was met with fewer ranges, so halve the longest
        longest = max(range(len(parts)), key=lambda number: parts[number][1] - parts[number][0])
        first, last = parts[longest]
        parts[longest : longest + 1] = [(first, (first + last) // 2), ((first + last) // 2, last)]
    return parts


def _greedy_partition(work: NDArray, most: float) -> list[tuple[int, int]]:
    """Partition `work` greedily into (start, stop) ranges whose sums do not exceed `most`."""
    parts, first, sum_ = [], 0, 0.0
    for place, each in enumerate(work.tolist()):
        if sum_ + each > most and place > first:
            parts.append((first, place))
            first, sum_ = place, 0.0
        sum_ += each
    return [*parts, (first, len(work))]


MODELS = {
    "deepseek-v3": LanguageModel(
        layers=61,
        hidden=7168,
        attention=187.1e6,
        scores=128 * (192 + 128),
        mlp=396.4e6,
        vocabulary=129280,
        sequence=4096,
        experts=256,
        expert=44.04e6,
        active=8,
        shared=1,
        dense=3,
        hosts=4,
        sent=1,
    ),
    "llama-70b": LanguageModel(
        layers=80, hidden=8192, attention=151e6, scores=64 * 256, mlp=704.6e6, vocabulary=128256, sequence=8192
    ),
}


def model(name: str) -> LanguageModel:
    """Return a built-in model description, or load one from a TOML file.

    Args:
        name: A key of `MODELS`, or the path of a `.toml` file with the fields of `LanguageModel`.

    Raises:
        ValueError: If the name is unknown or the file is not a valid model description.
        OSError: If the file cannot be read.
    """
    if name in MODELS:
        return MODELS[name]
    where = printable(name)
    if suffix_of(Path(name)) != ".toml":
        raise ValueError(f"unknown model {where}; choose from {', '.join(MODELS)}, or give the path of a .toml file")
    loaded = convert(parse_toml(read_text(Path(name)), where), LanguageModel, where)
    if loaded.experts and not 1 <= loaded.active <= loaded.experts:
        raise TextFileError(f"{where}: active must be from 1 to experts ({loaded.experts}), got {loaded.active}")
    if loaded.parameters < 1:
        raise TextFileError(f"{where}: the model has no parameters; set attention, mlp or vocabulary above 0")
    return loaded
