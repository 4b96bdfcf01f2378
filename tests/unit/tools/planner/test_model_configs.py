"""Models from Hugging Face configurations, and model files whose fields were misunderstood."""

import json
import re

import pytest

from hpcdist.tools.planner.language_model import MODELS, model


def decoder(kind, layers, hidden, inner, heads, groups, vocabulary, **more):
    return {
        "model_type": kind,
        "num_hidden_layers": layers,
        "hidden_size": hidden,
        "intermediate_size": inner,
        "num_attention_heads": heads,
        "num_key_value_heads": groups,
        "vocab_size": vocabulary,
        "max_position_embeddings": 32768,
    } | more


GPT2 = {"model_type": "gpt2", "n_layer": 12, "n_embd": 768, "n_head": 12, "n_positions": 1024, "vocab_size": 50257}
LLAMA = decoder("llama", 32, 4096, 14336, 32, 8, 128256)
QWEN_EXPERTS = {"head_dim": 128, "num_experts": 128, "num_experts_per_tok": 8}
QWEN_MOE = decoder("qwen3_moe", 48, 2048, 6144, 32, 4, 151936, moe_intermediate_size=768, **QWEN_EXPERTS)
MIXTRAL = decoder("mixtral", 32, 4096, 14336, 32, 8, 32000, num_local_experts=8, num_experts_per_tok=2)
GPT_OSS = decoder("gpt_oss", 36, 2880, 2880, 64, 8, 201088, head_dim=64, num_local_experts=128, num_experts_per_tok=4)
DEEPSEEK = decoder(
    "deepseek_v3", 61, 7168, 18432, 128, 128, 129280, q_lora_rank=1536, kv_lora_rank=512, qk_nope_head_dim=128,
    qk_rope_head_dim=64, v_head_dim=128, n_routed_experts=256, n_shared_experts=1, num_experts_per_tok=8,
    moe_intermediate_size=2048, first_k_dense_replace=3, n_group=8, topk_group=4,
)  # fmt: skip
KIMI = {
    "model_type": "kimi_k2",
    "num_attention_heads": 64,
    "num_key_value_heads": 64,
    "vocab_size": 163840,
    "n_routed_experts": 384,
    "first_k_dense_replace": 1,
    "n_group": 1,
    "topk_group": 1,
}
PUBLISHED = {
    "GPT-2": (GPT2 | {"n_inner": None}, 124.4e6),
    "GPT-2 XL": (GPT2 | {"n_layer": 48, "n_embd": 1600, "n_head": 25}, 1558e6),
    "SmolLM2 135M": (decoder("llama", 30, 576, 1536, 9, 3, 49152, tie_word_embeddings=True), 134.5e6),
    "SmolLM2 1.7B": (decoder("llama", 24, 2048, 8192, 32, None, 49152, tie_word_embeddings=True), 1.711e9),
    "Llama 3 8B": (LLAMA, 8.03e9),
    "Llama 3 70B": (decoder("llama", 80, 8192, 28672, 64, 8, 128256), 70.6e9),
    "Mistral 7B": (decoder("mistral", 32, 4096, 14336, 32, 8, 32000, sliding_window=4096), 7.24e9),
    "Mixtral 8x7B": (MIXTRAL, 46.7e9),
    "Qwen2.5 7B": (decoder("qwen2", 28, 3584, 18944, 28, 4, 152064), 7.61e9),
    "Qwen3 0.6B": (decoder("qwen3", 28, 1024, 3072, 16, 8, 151936, head_dim=128, tie_word_embeddings=True), 596e6),
    "Qwen3 32B": (decoder("qwen3", 64, 5120, 25600, 64, 8, 151936, head_dim=128), 32.8e9),
    "Qwen3 30B-A3B": (QWEN_MOE, 30.5e9),
    "Qwen3 235B-A22B": (
        decoder("qwen3_moe", 94, 4096, 12288, 64, 4, 151936, moe_intermediate_size=1536, **QWEN_EXPERTS),
        235e9,
    ),
    "GPT-OSS 120B": (GPT_OSS, 116.8e9),
    "DeepSeek-V3": (DEEPSEEK, 671e9),
    "Gemma 2 9B": (decoder("gemma2", 42, 3584, 14336, 16, 8, 256000, head_dim=256, sliding_window=4096), 9.24e9),
    "Phi-4": (decoder("phi3", 40, 5120, 17920, 40, 10, 100352), 14.66e9),
    "OLMo 3 7B": (decoder("olmo3", 32, 4096, 11008, 32, 32, 100278, sliding_window=4096), 7.3e9),
    "Kimi K2": (DEEPSEEK | KIMI, 1026.4e9),
    "MiniMax M2": (
        decoder(
            "minimax_m2", 62, 3072, 1536, 48, 8, 200064, head_dim=128, num_local_experts=256, num_experts_per_tok=8
        ),
        228.7e9,
    ),
}


@pytest.fixture
def load(tmp_path):
    def read(config, sequence=None):
        (tmp_path / "config.json").write_text(json.dumps(config))
        return model(str(tmp_path / "config.json"), sequence)

    return read


@pytest.mark.parametrize("name", PUBLISHED)
def test_the_parameter_count_is_the_published_one(load, name):
    config, parameters = PUBLISHED[name]
    assert load(config).parameters == pytest.approx(parameters, rel=0.002)


def test_only_the_chosen_experts_are_active(load):
    assert load(MIXTRAL).active_parameters == pytest.approx(12.9e9, rel=0.01)
    assert load(QWEN_MOE | {"mlp_only_layers": [0, 1]}).routed_layers == 46


def test_latent_attention_matches_the_built_in_model(load):
    loaded = load(DEEPSEEK)
    for field in ("attention", "scores", "mlp", "expert", "active", "shared", "dense", "hosts"):
        assert getattr(loaded, field) == pytest.approx(getattr(MODELS["deepseek-v3"], field), rel=0.001)


def test_the_sequence_length_has_a_default_and_an_override(load, tmp_path):
    assert [load(GPT2).sequence, load(LLAMA).sequence, load(LLAMA, 65536).sequence] == [1024, 8192, 65536]
    assert model(str(tmp_path)) == load(LLAMA)
    assert model("llama-70b", 2048).sequence == 2048


def test_a_sliding_window_reduces_the_attention_of_its_layers(load):
    assert load(MIXTRAL | {"sliding_window": 4096}, 4096).scores == 8192
    assert load(MIXTRAL | {"sliding_window": 4096}, 8192).scores == 8192 * 3 / 4
    assert load(GPT_OSS | {"sliding_window": 2048}, 4096).scores == 8192 * 7 / 8
    assert load(QWEN_MOE | {"sliding_window": 128, "use_sliding_window": False}).scores == 8192


@pytest.mark.parametrize(
    ("config", "error"),
    [
        ([LLAMA], "not a Hugging Face config.json"),
        ({"hidden_size": 8}, "not a Hugging Face config.json"),
        (LLAMA | {"model_type": "t5"}, "unknown architecture 't5'; model_type must be one of deepseek_v3, gemma2"),
        (LLAMA | {"model_type": "qwen3"}, "a qwen3 configuration needs a value for head_dim"),
        (LLAMA | {"hidden_size": None}, "needs a value for hidden_size"),
        *((LLAMA | {"vocab_size": bad}, "vocab_size must be an integer") for bad in ("9", 0, 1.5, True, float("nan"))),
        (LLAMA | {"tie_word_embeddings": "false"}, "tie_word_embeddings must be true or false"),
        (LLAMA | {"num_key_value_heads": 5}, "must be a multiple of num_key_value_heads"),
        (GPT2 | {"n_head": 7}, "must be divisible by the number of heads"),
        (MIXTRAL | {"num_experts_per_tok": 9}, "num_experts_per_tok must be an integer from 1 to 8"),
        (QWEN_MOE | {"decoder_sparse_step": 2}, "dense layers must precede"),
        (QWEN_MOE | {"mlp_only_layers": [3]}, "dense layers must precede"),
    ],
)
def test_an_invalid_configuration_is_refused(load, config, error):
    with pytest.raises(ValueError, match=rf"config\.json: .*{re.escape(error)}"):
        load(config)


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"attention": 64}, "attention = 64 is implausible for hidden = 8192; it is the attention parameters"),
        ({"attention": 80 * 151e6}, "of one layer"),
        ({"scores": 128}, "it is heads x (key size + value size)"),
        ({"mlp": 28672}, "3 x hidden x intermediate size"),
        ({"experts": 8, "active": 2, "expert": 14336}, "the parameters of one expert"),
        ({"experts": 8, "active": 2}, "experts needs a value for expert"),
        ({"active": 2}, "active needs a value for experts"),
        ({"dense": 81}, "dense must be at most layers"),
    ],
)
def test_a_misunderstood_field_of_a_model_file_is_explained(tmp_path, changes, error):
    fields = {"layers": 80, "hidden": 8192, "attention": 151e6, "scores": 16384, "mlp": 704.6e6} | changes
    text = "".join(f"{key} = {value}\n" for key, value in fields.items())
    (tmp_path / "mine.toml").write_text(text + "vocabulary = 128256\nsequence = 8192\n")
    with pytest.raises(ValueError, match=re.escape(error)):
        model(str(tmp_path / "mine.toml"))
