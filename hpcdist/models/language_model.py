"""A small decoder-only Transformer language model over bytes, with its backward pass and Adam, as pure functions.

The functions do not modify their arguments, so they can be the sharded functions of the controller. The parameters are
one flat vector, which splits into two pipeline stages. All activations have the batch as their first axis.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import DTypeLike, NDArray

VOCABULARY = 256
SAVED_PER_BLOCK = 9
State = dict[str, NDArray]  # "weights", and Adam's moments "mean" and "square"


class LanguageModel(NamedTuple):
    """The dimensions of a model with learned positions, RMS norms before causal attention and MLP, and SiLU.

    Stage 0 has the embeddings and the first half of the blocks, and stage 1 the other blocks and the output head.
    """

    layers: int = 2
    width: int = 64
    heads: int = 4
    context: int = 64

    def shapes(self, stage: int) -> list[tuple[int, int]]:
        """Return the shapes of a stage's weight matrices, in the order of the forward pass."""
        width, blocks = self.width, (self.layers + stage) // 2
        block = [(width, 3 * width), (width, width), (width, 4 * width), (4 * width, width)]
        return (
            blocks * block + [(width, VOCABULARY)]
            if stage
            else [(VOCABULARY, width), (self.context, width), *blocks * block]
        )

    def split(self, weights: NDArray) -> list[NDArray]:
        """Return each stage's part of a vector with one value per parameter."""
        return np.split(weights, [sum(map(math.prod, self.shapes(0)))])

    def initial(self, seed: int = 0, dtype: DTypeLike = np.float32) -> State:
        """Return random weights, and Adam's state before the first step."""
        count = sum(math.prod(shape) for stage in (0, 1) for shape in self.shapes(stage))
        weights = (0.05 * np.random.default_rng(seed).standard_normal(count)).astype(dtype)
        return {"weights": weights, "mean": np.zeros_like(weights), "square": np.zeros_like(weights)}

    def batch(self, text: NDArray, rows: NDArray, step: NDArray) -> tuple[NDArray, NDArray]:
        """Return the inputs and the targets of the given `rows` of the batch of `step`, as windows of `text`."""
        starts = (step * 1_000_003 + rows) * 48_271 % (len(text) - self.context)
        windows = text[starts[:, np.newaxis] + np.arange(self.context + 1)]
        return windows[:, :-1], windows[:, 1:]

    def forward(self, stage: int, weights: NDArray, x: NDArray) -> tuple[NDArray, list[NDArray]]:
        """Return a stage's output for the tokens or activations `x`, and the arrays that `backward` needs."""
        matrices, saved = self._matrices(stage, weights), []
        if stage == 0:
            saved.append(x)
            x = matrices.pop(0)[x] + matrices.pop(0)
        while len(matrices) > 1:
            x = self._block(matrices[:4], x, saved)
            del matrices[:4]
        if stage == 1:
            saved += _norm(x)
            x = _times(saved[-2], matrices[0])
        return x, saved

    def backward(
        self, stage: int, weights: NDArray, saved: Sequence[NDArray], dy: NDArray, for_weights: bool = True
    ) -> NDArray:
        """Return the gradient of a stage's weights, or with `for_weights=False` only that of its input."""
        return self._backward(stage, weights, saved, dy, for_weights)[for_weights]

    def gradient(self, weights: NDArray, x: NDArray, targets: NDArray, tokens: int) -> NDArray:
        """Return the whole model's gradient for some rows of a batch of `tokens` tokens, followed by their loss."""
        first, second = self.split(weights)
        hidden, saved_first = self.forward(0, first, x)
        logits, saved_second = self.forward(1, second, hidden)
        losses, dy = cross_entropy(logits, targets, tokens)
        dy, of_second = self._backward(1, second, saved_second, dy, True)
        return np.concatenate([self.backward(0, first, saved_first, dy), of_second, losses.sum(keepdims=True)])

    def _matrices(self, stage: int, weights: NDArray) -> list[NDArray]:
        shapes = self.shapes(stage)
        parts = np.split(weights, np.cumsum([math.prod(shape) for shape in shapes])[:-1])
        return [part.reshape(shape) for part, shape in zip(parts, shapes, strict=True)]

    def _by_head(self, x: NDArray) -> NDArray:
        """Turn [batch, position, k * width] into [k, batch, head, position, width / heads]."""
        parts = x.shape[2] // self.width
        return x.reshape(len(x), self.context, parts, self.heads, self.width // self.heads).transpose(2, 0, 3, 1, 4)

    def _joined(self, *parts: NDArray) -> NDArray:
        """Reverse `_by_head`."""
        return np.stack(parts).transpose(1, 3, 0, 2, 4).reshape(len(parts[0]), self.context, len(parts) * self.width)

    def _block(self, matrices: Sequence[NDArray], x: NDArray, saved: list[NDArray]) -> NDArray:
        to_qkv, from_heads, up, down = matrices
        normed, scale = _norm(x)
        qkv = _times(normed, to_qkv)
        query, key, value = self._by_head(qkv)
        scores = query @ key.swapaxes(2, 3) / math.sqrt(self.width / self.heads)
        attention = _softmax(scores + np.triu(np.full(scores.shape[2:], -np.inf, x.dtype), 1))
        mixed = self._joined(attention @ value)
        x = x + _times(mixed, from_heads)
        normed_again, scale_again = _norm(x)
        wide = _times(normed_again, up)
        gate = 0.5 + 0.5 * np.tanh(0.5 * wide)  # the sigmoid, without overflow
        active = wide * gate
        saved += [normed, scale, qkv, attention, mixed, normed_again, scale_again, gate, active]
        return x + _times(active, down)

    def _backward(
        self, stage: int, weights: NDArray, saved: Sequence[NDArray], dy: NDArray, for_weights: bool
    ) -> tuple[NDArray, NDArray]:
        """Return the gradients of a stage's input and of its weights. The second is empty unless `for_weights`."""
        matrices, left, gradients = self._matrices(stage, weights), list(saved), [weights[:0]]

        def through_matrix(x: NDArray, dy: NDArray) -> NDArray:
            if for_weights:
                gradients.append((_rows(x).T @ _rows(dy)).ravel())
            return _times(dy, matrices.pop().T)

        if stage == 1:
            scale, normed = left.pop(), left.pop()
            dy = _through_norm(normed, scale, through_matrix(normed, dy))
        while len(left) >= SAVED_PER_BLOCK:
            normed, scale, qkv, attention, mixed, normed_again, scale_again, gate, active = left[-SAVED_PER_BLOCK:]
            del left[-SAVED_PER_BLOCK:]
            d_wide = through_matrix(active, dy) * (gate + active * (1 - gate))
            dy = dy + _through_norm(normed_again, scale_again, through_matrix(normed_again, d_wide))
            (d_mixed,), (query, key, value) = self._by_head(through_matrix(mixed, dy)), self._by_head(qkv)
            d_attention = d_mixed @ value.swapaxes(2, 3)
            d_scores = attention * (d_attention - (d_attention * attention).sum(-1, keepdims=True))
            d_scores /= math.sqrt(self.width / self.heads)
            d_qkv = self._joined(d_scores @ key, d_scores.swapaxes(2, 3) @ query, attention.swapaxes(2, 3) @ d_mixed)
            dy = dy + _through_norm(normed, scale, through_matrix(normed, d_qkv))
        if stage == 0 and for_weights:
            gradients += [dy.sum(0).ravel(), (_rows(_one_hot(left[0], dy.dtype)).T @ _rows(dy)).ravel()]
        return dy, np.concatenate(gradients[::-1])


def cross_entropy(logits: NDArray, targets: NDArray, tokens: int) -> tuple[NDArray, NDArray]:
    """Return each row's share of the mean loss of a batch of `tokens` tokens, and the gradient of the logits."""
    probabilities, wanted = _softmax(logits), _one_hot(targets, logits.dtype)
    losses = -np.log((probabilities * wanted).sum(-1)).sum(-1)
    return losses / tokens, (probabilities - wanted) / tokens


def adam(state: State, gradient: NDArray, step: NDArray, rate: float = 3e-3) -> State:
    """Return the state after one step of Adam. `step` is an array of one element, and counts from 0."""
    mean, square = 0.9 * state["mean"] + 0.1 * gradient, 0.99 * state["square"] + 0.01 * gradient**2
    corrected = (rate * np.sqrt(1 - 0.99 ** (step + 1)) / (1 - 0.9 ** (step + 1))).astype(gradient.dtype)
    return {"weights": state["weights"] - corrected * mean / (np.sqrt(square) + 1e-8), "mean": mean, "square": square}


def _rows(x: NDArray) -> NDArray:
    return x.reshape(-1, x.shape[-1])


def _times(x: NDArray, matrix: NDArray) -> NDArray:
    return (_rows(x) @ matrix).reshape(*x.shape[:-1], matrix.shape[1])  # one large product instead of one per row


def _one_hot(tokens: NDArray, dtype: np.dtype) -> NDArray:
    return np.eye(VOCABULARY, dtype=dtype)[tokens]


def _softmax(x: NDArray) -> NDArray:
    powers = np.exp(x - x.max(-1, keepdims=True))
    return powers / powers.sum(-1, keepdims=True)


def _norm(x: NDArray) -> tuple[NDArray, NDArray]:
    scale = 1 / np.sqrt((x * x).mean(-1, keepdims=True) + 1e-6)
    return x * scale, scale


def _through_norm(normed: NDArray, scale: NDArray, dy: NDArray) -> NDArray:
    return scale * (dy - normed * (dy * normed).mean(-1, keepdims=True))
