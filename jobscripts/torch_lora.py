"""LoRA on the pretrained GPT-2, for `hpcdist train`; see docs/models-and-data.md for the command.

TEXT names a text file. BASE_DTYPE is the dtype of the frozen weights, and defaults to bfloat16.
"""

import os
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

NAME = "openai-community/gpt2"
TOKENS = 64  # per sample


def model():
    """Return GPT-2 with adapters on its attention layers. Without train(), the pretrained part stays in eval mode."""
    base = AutoModelForCausalLM.from_pretrained(NAME, dtype=getattr(torch, os.environ.get("BASE_DTYPE", "bfloat16")))
    return get_peft_model(base, LoraConfig(r=8, target_modules=["c_attn"], fan_in_fan_out=True)).train()


def data():
    """Return the text in pieces of equal length. The last tenth is the test set."""
    text = Path(os.environ.get("TEXT", "text.txt")).read_text(encoding="utf-8")
    tokens = torch.tensor(AutoTokenizer.from_pretrained(NAME)(text).input_ids)
    samples = [{"input_ids": piece, "labels": piece} for piece in tokens.split(TOKENS) if len(piece) == TOKENS]
    return samples[: len(samples) * 9 // 10], samples[len(samples) * 9 // 10 :]
