"""Eight synthetic token-routing workloads: a balanced one, and seven with different kinds of imbalance.

They follow the workloads W0 to W7 of https://github.com/NVIDIA/Megatron-LM/pull/7488.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

BALANCED, HOT, HOT_RANK, SPREAD = "balanced", "hot experts", "hot rank", "hot experts, spread"
RAGGED, IDLE, ROTATING, BURST = "ragged sources", "idle rank", "rotating hot rank", "burst"
WORKLOADS = (BALANCED, HOT, HOT_RANK, SPREAD, RAGGED, IDLE, ROTATING, BURST)

HEAT = 8.0  # selection weight of a hot expert relative to a normal one


def owners(experts: int, size: int) -> NDArray[np.int64]:
    """Return the rank that owns each expert when `experts` experts are split evenly over `size` ranks."""
    return np.repeat(np.arange(size), np.diff(np.arange(size + 1) * experts // size))


def chosen(workload: str, step: int, rank: int, size: int, tokens: int, experts: int, top_k: int) -> NDArray[np.int64]:
    """Return the distinct experts selected by each token of a rank, as an array of shape [tokens, top_k].

    Args:
        workload: One of `WORKLOADS`.
        step: Step number; the rotating and burst workloads vary with it.
        rank: Rank that holds the tokens.
        size: Number of ranks.
        tokens: Mean number of tokens per rank. In the ragged workload, the first rank has none and the last has twice
            the mean.
        experts: Total number of experts, split evenly over the ranks.
        top_k: Number of experts per token.
    """
    owner = owners(experts, size)
    heat, few = np.ones(experts), max(1, experts // 8)
    if workload == HOT:
        heat[:few] = HEAT
    elif workload == SPREAD:
        heat[np.arange(few) * experts // few] = HEAT
    elif workload in (HOT_RANK, ROTATING):
        heat[owner == (step % size if workload == ROTATING else 0)] = HEAT
    elif workload == IDLE:
        heat[owner == size - 1] = 0
    elif workload == BURST and step % 4 == 3:
        heat[0] = HEAT**3
    if workload == RAGGED and size > 1:
        tokens = 2 * tokens * rank // (size - 1)
    rng = np.random.default_rng([WORKLOADS.index(workload), step, rank])
    with np.errstate(divide="ignore"):
        drawn = rng.gumbel(size=(tokens, experts)) + np.log(heat)
    return np.argsort(-drawn, axis=1)[:, :top_k]
