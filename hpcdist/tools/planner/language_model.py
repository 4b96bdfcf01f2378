"""Analytic transformer models for the simulator: parameter counts, FLOPs and message sizes per layer."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Annotated

import msgspec

from hpcdist.simulate.toml_tables import Amount, Count, PositiveCount, convert
from hpcdist.tools.planner.hugging_face import MAX_LAYERS, model_fields
from hpcdist.util.text_files import TextFileError, parse_json, parse_toml, printable, read_text, suffix_of

# The weight matrices of published models have 0.5 to 24 times hidden^2 parameters. Far outside that range, a field
# holds something else, such as a number of heads, a width, or the parameters of all layers.
PLAUSIBLE = 1 / 32, 64
MATRICES = {
    "attention": "the attention parameters of one layer: 2 x hidden x head size x (heads + key-value heads)",
    "mlp": "the MLP parameters of one layer: 3 x hidden x intermediate size if it is gated, otherwise 2 x",
    "expert": "the parameters of one expert: 3 x hidden x its intermediate size if it is gated, otherwise 2 x",
}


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
        tied: Whether the output head shares its weights with the embedding.
        positions: Number of learned position embeddings.
        heads: Number of attention heads, which the tensor-parallel degree must divide; 0 if unknown.
        key_value_heads: Number of key-value heads, which the layout search does not split; 0 if there are no groups.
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
    tied: Annotated[bool, msgspec.Meta(description="true or false")] = False
    positions: Count = 0
    heads: Count = 0
    key_value_heads: Count = 0

    @property
    def parameters(self) -> float:
        """Total number of parameters, including the embedding and the output head."""
        tables = ((1 if self.tied else 2) * self.vocabulary + self.positions) * self.hidden
        routed = self.routed_layers
        with_experts = self.attention + (self.shared + self.experts) * self.expert
        return tables + (self.layers - routed) * (self.attention + self.mlp) + routed * with_experts

    @property
    def active_parameters(self) -> float:
        """Number of parameters without the experts that a token is not routed to."""
        return self.parameters - self.routed_layers * (self.experts - self.active) * self.expert

    @property
    def routed_layers(self) -> int:
        """Number of mixture-of-experts layers."""
        return max(0, self.layers - self.dense) if self.experts else 0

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

    def stages(self, count: int, ranks: Sequence[int] | None = None) -> list[range]:
        """Partition the layers into `count` contiguous pipeline stages, evenly by rank.

        The numbers of layers of any two stages, and of any two ranks, differ by at most one. The output head and the
        embedding are extra work, so their ranks and stages are the first to get fewer layers. Early stages are next,
        because they hold the most activations.

        Args:
            count: Number of stages.
            ranks: The pipeline rank that holds each stage. Default: one stage per rank.

        Raises:
            ValueError: If `count` is not between 1 and the number of layers.
        """
        if not 1 <= count <= self.layers:
            raise ValueError(f"cannot split {self.layers} layers into {count} pipeline stages; use 1 to {self.layers}")
        holders = range(count) if ranks is None else ranks
        turns, priority = Counter[int](), {}
        for stage in (count - 1, *range(count - 1)):  # each rank gives up one layer per turn
            rank = holders[stage]
            priority[stage] = turns[rank], rank != holders[-1], rank
            turns[rank] += 1
        most = -(-self.layers // count)
        shorter = set(sorted(priority, key=priority.__getitem__)[: most * count - self.layers])
        ends = accumulate((most - (stage in shorter) for stage in range(count)), initial=0)
        return [range(*each) for each in pairwise(ends)]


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
        heads=128,
    ),
    "llama-70b": LanguageModel(
        layers=80,
        hidden=8192,
        attention=151e6,
        scores=64 * 256,
        mlp=704.6e6,
        vocabulary=128256,
        sequence=8192,
        heads=64,
        key_value_heads=8,
    ),
}


def model(name: str, sequence: int | None = None) -> LanguageModel:
    """Return a built-in model description, or load one from a file.

    Args:
        name: A key of `MODELS`, the path of a Hugging Face `config.json` or of its directory, or the path of a `.toml`
            file with the fields of `LanguageModel`.
        sequence: The sequence length, instead of the description's own.

    Raises:
        ValueError: If the name is unknown or the file is not a valid model description.
        OSError: If the file cannot be read.
    """
    path = Path(name)
    if name not in MODELS and path.is_dir():
        path /= "config.json"
    where = printable(path)
    if name in MODELS:
        loaded = MODELS[name]
    elif suffix_of(path) == ".json":
        loaded = convert(model_fields(parse_json(read_text(path), where), where, sequence), LanguageModel, where)
    elif suffix_of(path) == ".toml":
        loaded = convert(parse_toml(read_text(path), where), LanguageModel, where)
        _check_fields(loaded, where)
    else:
        raise ValueError(
            f"unknown model {where}; choose from {', '.join(MODELS)}, or give the path of a Hugging Face config.json "
            "or of a .toml file"
        )
    return msgspec.structs.replace(loaded, sequence=sequence) if sequence else loaded


def _check_fields(loaded: LanguageModel, where: str) -> None:
    """Raise a `TextFileError` if the fields of a model file contradict each other or were misunderstood."""
    if loaded.experts and not 1 <= loaded.active <= loaded.experts:
        raise TextFileError(f"{where}: active must be from 1 to experts ({loaded.experts}), got {loaded.active}")
    if loaded.parameters < 1:
        raise TextFileError(f"{where}: the model has no parameters; set attention, mlp or vocabulary above 0")
    if loaded.experts and not loaded.expert:
        raise TextFileError(f"{where}: experts needs a value for expert, {MATRICES['expert']}")
    for key in ("expert", "active", "shared"):
        if getattr(loaded, key) and not loaded.experts:
            raise TextFileError(f"{where}: {key} needs a value for experts, the number of routed experts per layer")
    if loaded.dense > loaded.layers:
        raise TextFileError(f"{where}: dense must be at most layers ({loaded.layers}), got {loaded.dense}")
    for key, meaning in MATRICES.items():
        value = getattr(loaded, key)
        if value and not PLAUSIBLE[0] <= value / loaded.hidden**2 <= PLAUSIBLE[1]:
            raise TextFileError(
                f"{where}: {key} = {value:g} is implausible for hidden = {loaded.hidden}; it is {meaning}"
            )
    if loaded.scores and not loaded.hidden / 8 <= loaded.scores <= 32 * loaded.hidden:
        raise TextFileError(
            f"{where}: scores = {loaded.scores:g} is implausible for hidden = {loaded.hidden}; it is heads x (key size "
            "+ value size), usually 2 x hidden"
        )
