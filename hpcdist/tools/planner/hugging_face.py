"""Derive the dimensions of a transformer from its Hugging Face `config.json`."""

from __future__ import annotations

from collections.abc import Callable
from reprlib import repr as shortened
from typing import Any

from hpcdist.util.text_files import TextFileError

DEFAULT_SEQUENCE = 8192  # the longest default; longer context windows come from a short final phase of training
MAX_LAYERS = 10_000
MAX_SIZE = 10**9
OWN_HEAD_SIZE = "qwen3", "gpt_oss", "gemma2", "minimax_m2"  # theirs is not hidden / heads
FULL_ATTENTION_EVERY = {"gpt_oss": 2, "gemma2": 2, "olmo3": 4}  # layers; the others have a sliding window

Fields = dict[str, Any]  # of a `LanguageModel`


class _Config:
    """The keys of a configuration, read with type checks. A key that is null counts as absent."""

    def __init__(self, values: dict[str, Any], where: str, sequence: int | None) -> None:
        self.values = {key: value for key, value in values.items() if value is not None}
        self.where, self.kind, self._sequence = where, values["model_type"], sequence

    def error(self, text: str) -> TextFileError:
        return TextFileError(f"{self.where}: {text}")

    def size(self, *keys: str, default: int | None = None, least: int = 1, most: int = MAX_SIZE) -> int:
        """Return the integer under the first of `keys` that is present."""
        key = next((key for key in keys if key in self.values), None)
        if key is None:
            if default is None:
                raise self.error(f"a {self.kind} configuration needs a value for {keys[0]}")
            return default
        value = self.values[key]
        if type(value) not in (int, float) or not least <= value <= most or value % 1:
            raise self.error(f"{key} must be an integer from {least} to {most:,}, got {shortened(value)}")
        return int(value)

    def flag(self, key: str, default: bool = False) -> bool:
        value = self.values.get(key, default)
        if not isinstance(value, bool):
            raise self.error(f"{key} must be true or false, got {shortened(value)}")
        return value

    def sequence(self, *keys: str) -> int:
        """Return the sequence length that was asked for, or else the default for the context window under `keys`."""
        return self._sequence or min(self.size(*keys), DEFAULT_SEQUENCE)

    def head_size(self, hidden: int, heads: int) -> int:
        if hidden % heads:
            raise self.error(f"the hidden size ({hidden}) must be divisible by the number of heads, got {heads}")
        return hidden // heads


def _gpt2(config: _Config) -> Fields:
    hidden, heads = config.size("n_embd", "hidden_size"), config.size("n_head", "num_attention_heads")
    inner = config.size("n_inner", default=4 * hidden)
    if config.flag("add_cross_attention"):
        raise config.error("add_cross_attention is not supported; only decoder-only models can be simulated")
    return {
        "layers": config.size("n_layer", "num_hidden_layers", most=MAX_LAYERS),
        "hidden": hidden,
        "attention": 4 * hidden * hidden + 8 * hidden,  # with four biases, and two norms with a bias each
        "scores": 2 * heads * config.head_size(hidden, heads),
        "mlp": 2 * hidden * inner + inner + hidden,
        "vocabulary": config.size("vocab_size"),
        "sequence": config.sequence("n_positions", "max_position_embeddings"),
        "positions": config.size("n_positions", "max_position_embeddings"),
        "tied": config.flag("tie_word_embeddings", True),
        "heads": heads,
    }


def _decoder(config: _Config) -> Fields:
    """Return the fields that Llama and its descendants name alike."""
    return {
        "layers": config.size("num_hidden_layers", most=MAX_LAYERS),
        "hidden": (hidden := config.size("hidden_size")),
        "mlp": 3 * hidden * config.size("intermediate_size"),  # gate, up and down projections
        "vocabulary": config.size("vocab_size"),
        "sequence": config.sequence("max_position_embeddings"),
        "tied": config.flag("tie_word_embeddings"),
        "heads": config.size("num_attention_heads"),
    }


def _llama(config: _Config) -> Fields:
    """Return the fields of a model with grouped-query attention and a gated MLP."""
    fields = _decoder(config)
    hidden, heads = fields["hidden"], fields["heads"]
    groups = config.size(
        "num_key_value_heads", default=heads if config.kind in ("llama", "phi3", "olmo2", "olmo3") else None
    )
    if heads % groups:
        raise config.error(f"num_attention_heads ({heads}) must be a multiple of num_key_value_heads, got {groups}")
    stated = "head_dim" in config.values or config.kind in OWN_HEAD_SIZE
    head = config.size("head_dim") if stated else config.head_size(hidden, heads)
    return fields | {
        "attention": 2 * hidden * head * (heads + groups) + 2 * hidden,  # with two norms
        "scores": 2 * heads * head * _attended(config, fields["layers"], fields["sequence"]),
        "key_value_heads": groups,
    }


def _gemma2(config: _Config) -> Fields:
    fields = _llama(config)
    norms = 2 * fields["hidden"]  # after the attention and after the MLP
    return fields | {"attention": fields["attention"] + norms, "tied": config.flag("tie_word_embeddings", True)}


def _attended(config: _Config, layers: int, sequence: int) -> float:
    """Return the share of causal attention that sliding windows leave, averaged over the layers."""
    qwen = config.kind.startswith("qwen")
    if config.kind == "llama" or (qwen and not config.flag("use_sliding_window")):
        return 1.0
    window = min(1.0, config.size("sliding_window", default=sequence) / sequence)
    if "layer_types" in config.values:
        types = config.values["layer_types"]
        if not isinstance(types, list) or len(types) != layers:
            raise config.error(f"layer_types must be a list with one entry for each of the {layers} layers")
        sliding = types.count("sliding_attention")
    elif qwen:
        sliding = max(0, layers - config.size("max_window_layers", least=0))
    else:
        period = FULL_ATTENTION_EVERY.get(config.kind)
        sliding = layers - layers // period if period else layers
    return 1 - sliding / layers * (1 - window) ** 2


def _experts(config: _Config, count_keys: tuple[str, ...], size_key: str) -> Fields:
    hidden, experts = config.size("hidden_size"), config.size(*count_keys)
    return {
        "experts": experts,
        "expert": 3 * hidden * config.size(size_key) + hidden,  # with its row of the router
        "active": config.size("num_experts_per_tok", "experts_per_token", most=experts),
    }


def _mixtral(config: _Config) -> Fields:
    return _llama(config) | _experts(config, ("num_local_experts", "num_experts"), "intermediate_size")


def _qwen3_moe(config: _Config) -> Fields:
    dense = config.values.get("mlp_only_layers", [])
    leading = isinstance(dense, list) and dense == [*range(len(dense))]
    if not leading or config.size("decoder_sparse_step", default=1) > 1:
        raise config.error(
            "dense layers must precede all layers with experts: decoder_sparse_step must be 1, and mlp_only_layers "
            "must count up from 0"
        )
    experts = _experts(config, ("num_experts", "num_local_experts"), "moe_intermediate_size")
    return _llama(config) | experts | {"dense": len(dense)}


def _deepseek_v3(config: _Config) -> Fields:
    """Return the fields of a model with multi-head latent attention, without its multi-token prediction layer."""
    fields = _decoder(config)
    hidden, heads = fields["hidden"], fields["heads"]
    plain, rotary, value = map(config.size, ("qk_nope_head_dim", "qk_rope_head_dim", "v_head_dim"))
    query_rank, latent = config.size("q_lora_rank", default=0), config.size("kv_lora_rank")
    queries = heads * (plain + rotary)
    projections = query_rank * (hidden + queries) if query_rank else hidden * queries
    projections += hidden * (latent + rotary) + latent * heads * (plain + value) + heads * value * hidden
    if config.size("moe_layer_freq", default=1) > 1:
        raise config.error("dense layers must precede all layers with experts: moe_layer_freq must be 1")
    return {
        **fields,
        **_experts(config, ("n_routed_experts",), "moe_intermediate_size"),
        "attention": projections + 2 * hidden,
        "scores": queries + heads * value,
        "shared": config.size("n_shared_experts", least=0),
        "dense": config.size("first_k_dense_replace", least=0, most=fields["layers"]),
        "hosts": config.size("topk_group") if config.size("n_group", default=1) > 1 else 0,
    }


ARCHITECTURES: dict[str, Callable[[_Config], Fields]] = {
    "deepseek_v3": _deepseek_v3,
    "gemma2": _gemma2,
    "gpt2": _gpt2,
    "gpt_oss": _mixtral,
    "kimi_k2": _deepseek_v3,
    "llama": _llama,
    "minimax_m2": _mixtral,
    "mistral": _llama,
    "mixtral": _mixtral,
    "olmo2": _llama,
    "olmo3": _llama,
    "phi3": _llama,
    "qwen2": _llama,
    "qwen3": _llama,
    "qwen3_moe": _qwen3_moe,
}


def model_fields(values: Any, where: str, sequence: int | None = None) -> Fields:
    """Return the fields of a `LanguageModel` for a parsed `config.json`.

    Args:
        values: The parsed JSON.
        where: The name of the file, for errors.
        sequence: The sequence length. Default: the model's context window, but at most `DEFAULT_SEQUENCE`.

    Raises:
        TextFileError: If the architecture is unknown, or a key that it needs is missing or invalid.
    """
    if not isinstance(values, dict) or not isinstance(kind := values.get("model_type"), str):
        raise TextFileError(f"{where}: not a Hugging Face config.json, which is a JSON object with a model_type")
    if kind not in ARCHITECTURES:
        raise TextFileError(
            f"{where}: unknown architecture {shortened(kind)}; model_type must be one of {', '.join(ARCHITECTURES)}. "
            "Describe other models in a .toml file"
        )
    return ARCHITECTURES[kind](_Config(values, where, sequence))
