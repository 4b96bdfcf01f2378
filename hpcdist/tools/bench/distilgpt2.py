"""The model and data of the training workloads of `hpcdist bench backend`, in the form that `hpcdist train` takes."""

from __future__ import annotations

import sys
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any, cast

NAME = "distilbert/distilgpt2"
TOKENS, VOCABULARY = 64, 50257


def model() -> Any:
    """Return distilgpt2 without dropout, so that the losses of two runs can be compared."""
    # Transformers would take the folder `kernels` of a checkout for its optional package.
    sys.modules.setdefault("kernels", cast(Any, None))
    from huggingface_hub import try_to_load_from_cache
    from transformers import AutoModelForCausalLM

    # By name, it would ask the hub even if cached. Virtual hosts cannot reach the hub, and would retry for minutes.
    cached = try_to_load_from_cache(NAME, "model.safetensors")
    source = Path(cached).parent if isinstance(cached, str) else NAME
    return AutoModelForCausalLM.from_pretrained(source, attn_pdrop=0, embd_pdrop=0, resid_pdrop=0, use_kernels=False)


def data(sequences: int = 1) -> tuple[list[dict[str, Any]], ...]:
    """Return `sequences` of random tokens per rank, as both the training set and the test set."""
    import torch

    if torch.distributed.is_initialized():
        ranks = torch.distributed.get_world_size()
    else:
        from mpi4py import MPI

        ranks = MPI.COMM_WORLD.size
    tokens = torch.randint(VOCABULARY, (ranks * sequences, TOKENS), generator=torch.Generator().manual_seed(0))
    samples = [{"input_ids": each, "labels": each} for each in tokens]
    return samples, deepcopy(samples)


short_steps = partial(data, 2)  # 128 tokens per rank
long_steps = partial(data, 32)  # 2,048
