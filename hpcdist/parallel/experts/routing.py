"""Top-k expert routing as in DeepSeek-V3, with group-limited selection and a load-balancing bias.

Scores are sigmoids of the logits. The bias affects only which experts are selected; routing weights come from the
unbiased scores (DeepSeek-AI, "DeepSeek-V3 Technical Report", 2024; L. Wang et al., "Auxiliary-loss-free load balancing
strategy for mixture-of-experts", 2024). Inputs may be NumPy or CuPy arrays, and results have the same array type.
The experts are always selected on the host, which copies one score per token and expert there.

Compared with the paper (model-labelled): there is no balance loss for each sequence.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from hpcdist.device.transfers import like, on_host

Array = Any  # a NumPy or CuPy array

RATE = 1e-3  # default size of one bias update


@dataclass(frozen=True)
class Router:
    """A top-k router that selects the experts of each token and computes their weights.

    Attributes:
        top_k: Number of experts per token.
        groups: Number of contiguous, equally sized expert groups. The experts of a group are meant to share a node.
        group_limit: Maximum number of groups per token; 0 for no limit.
        scale: The sum of each token's routing weights.

    Raises:
        ValueError: If `top_k` or `groups` is less than 1, or `group_limit` is not between 0 and `groups`.
    """

    top_k: int
    groups: int = 1
    group_limit: int = 0
    scale: float = 1.0

    def __post_init__(self) -> None:
        if self.top_k < 1 or not 0 <= self.group_limit <= self.groups or self.groups < 1:
            raise ValueError(f"top_k and groups must be at least 1, and group_limit between 0 and groups, got {self}.")

    def choose(self, logits: Array, bias: Array | None = None) -> tuple[Array, Array]:
        """Select the top-k experts of each token and compute their routing weights.

        Experts are sorted by descending score. Ties go to the lower index.

        Args:
            logits: The gate's output, [tokens, experts].
            bias: Load-balancing bias, [experts]. It is added to the scores for the selection only.

        Returns:
            The expert indices, [tokens, top_k] as int64, and the weights, [tokens, top_k] as float32.

        Raises:
            ValueError: If the experts do not divide into equal groups, or fewer than `top_k` of them are eligible.
        """
        tokens, experts = logits.shape
        limit = self.group_limit or self.groups
        if experts % self.groups or self.top_k > experts // self.groups * limit:
            raise ValueError(
                f"cannot route to {experts} experts with {self}: groups must divide the number of experts, and the "
                "allowed groups must contain at least top_k experts."
            )
        scores = _sigmoid(logits)
        wanted = on_host(scores if bias is None else scores + bias)
        if limit < self.groups:
            grouped = wanted.reshape(tokens, self.groups, experts // self.groups)
            best = np.sort(grouped, axis=2)[:, :, -2:].sum(axis=2)
            rank = np.argsort(np.argsort(-best, axis=1, kind="stable"), axis=1)  # 0 for the best group
            wanted = np.where(rank[:, :, None] < limit, grouped, -np.inf).reshape(tokens, experts)
        chosen = like(logits, np.argsort(-wanted, axis=1, kind="stable")[:, : self.top_k])
        return chosen, self._weights(np.take_along_axis(scores, chosen, axis=1))

    def _weights(self, scores: Array) -> Array:
        return scores * (self.scale / (scores.sum(axis=1, keepdims=True) + 1e-20))

    def gradient(self, logits: Array, experts: Array, slopes: Array) -> Array:
        """Backpropagate through the routing weights.

        Args:
            logits: The logits that were passed to `choose`.
            experts: The expert indices that `choose` returned.
            slopes: The gradient of the loss with respect to the routing weights, [tokens, top_k].

        Returns:
            The gradient of the loss with respect to the logits, [tokens, experts], as float32.
        """
        scores = _sigmoid(np.take_along_axis(logits, experts, axis=1))
        weights = self._weights(scores)
        shared = (slopes * weights).sum(axis=1, keepdims=True) / self.scale
        found = np.zeros_like(logits, np.float32)
        found[np.arange(len(experts), like=experts)[:, None], experts] = weights * (1 - scores) * (slopes - shared)
        return found


def _sigmoid(logits: Array) -> Array:
    """Compute the sigmoid in float32 without overflow."""
    small = np.exp(-abs(logits.astype(np.float32)))
    return np.where(logits >= 0, 1, small) / (1 + small)


def rebias(bias: Array, counts: Array, rate: float = RATE) -> Array:
    """Update the load-balancing bias: raise it for experts with below-average load and lower it for those above.

    Every update has the same size, so even a balanced load keeps oscillating slightly.

    Args:
        bias: The current bias, [experts].
        counts: The number of tokens that each expert received, summed over all ranks, [experts].
        rate: The size of one update.

    Returns:
        The bias for the next step, as a new array.
    """
    return bias + rate * np.sign(counts.mean() - counts).astype(bias.dtype)
