"""A small transformer that classifies an image or predicts the next token of a text.

A. Vaswani et al., "Attention Is All You Need", NeurIPS 2017, with pre-normalization as in R. Xiong et al., "On Layer
Normalization in the Transformer Architecture", ICML 2020. Activations have shape [samples * tokens, width].
"""

from __future__ import annotations

import math

import numpy as np

from hpcdist.models.layers import (
    Arrays,
    Embedding,
    Intermediates,
    Layer,
    Linear,
    NameCallback,
    ReLU,
    Residual,
    SavedActivations,
    Shape,
    product,
    total,
)
from hpcdist.models.model import Model

EPSILON = 1e-5  # added to a token's mean square, which may be 0


class Positions(Layer):
    """Learned positional embeddings, which are added to the tokens.

    Args:
        table: Name of the embedding parameter.
        tokens: Sequence length.
        width: Model dimension.
    """

    def __init__(self, table: str, tokens: int, width: int) -> None:
        super().__init__({table: (tokens, width)})
        self.table, self.sample, self.width = table, tokens * width, width

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, SavedActivations]:
        """Add the positional embeddings to `x`, giving [samples * tokens, width].

        Also return the shape of `x`, which the backward pass needs.
        """
        placed = x.reshape(-1, self.sample) + weights[self.table].reshape(-1)
        return placed.reshape(-1, self.width), x.shape

    def by_input(
        self, weights: Arrays, kept: SavedActivations, delta: np.ndarray, wanted: bool = True
    ) -> tuple[np.ndarray, Intermediates]:
        """Return the output gradient `delta` twice: reshaped as the input gradient, and as is for `by_weights`."""
        return delta.reshape(kept), delta

    def by_weights(self, kept: SavedActivations, owed: Intermediates, gradients: Arrays, ready: NameCallback) -> None:
        """Write the gradient of the positional embeddings, summed over samples."""
        total(owed.reshape(-1, self.sample), out=gradients[self.table].reshape(-1))
        ready(self.table)


class Norm(Layer):
    """RMSNorm over each row: y = x / rms(x) * (1 + s).

    B. Zhang, R. Sennrich, "Root Mean Square Layer Normalization", NeurIPS 2019.

    Args:
        scale: Name of the parameter s.
        width: Number of elements per row.
    """

    def __init__(self, scale: str, width: int) -> None:
        super().__init__({scale: (width,)})
        self.scale = scale

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, SavedActivations]:
        """Apply RMSNorm to each row of `x`. Also return the normalized rows and 1 / RMS, for the backward pass."""
        wide = x.astype(np.result_type(x, np.float32), copy=False)
        inverse_rms = 1 / np.sqrt(np.square(wide).mean(axis=1, keepdims=True) + EPSILON)
        normalized = wide * inverse_rms
        return (normalized * (1 + weights[self.scale])).astype(x.dtype, copy=False), (normalized, inverse_rms)

    def by_input(
        self, weights: Arrays, kept: SavedActivations, delta: np.ndarray, wanted: bool = True
    ) -> tuple[np.ndarray, Intermediates]:
        """Return RMSNorm's input gradient, and the output gradient `delta`, which the weight gradient needs."""
        normalized, inverse_rms = kept
        grad = delta * (1 + weights[self.scale])
        found = inverse_rms * (grad - normalized * (grad * normalized).mean(axis=1, keepdims=True))
        return found.astype(delta.dtype, copy=False), delta

    def by_weights(self, kept: SavedActivations, owed: Intermediates, gradients: Arrays, ready: NameCallback) -> None:
        """Write the gradient of RMSNorm's scale parameter to `gradients`, summed over all tokens."""
        total(owed * kept[0], out=gradients[self.scale])
        ready(self.scale)


class Attention(Layer):
    """Multi-head self-attention without a causal mask.

    Args:
        name: Parameter name prefix. NAME.inputs is the query, key and value projection, and NAME.outputs is the output
            projection.
        tokens: Sequence length.
        width: Model dimension.
        heads: Number of attention heads, each of dimension `width // heads`.
    """

    def __init__(self, name: str, tokens: int, width: int, heads: int) -> None:
        self.inputs, self.outputs = f"{name}.inputs", f"{name}.outputs"
        super().__init__({self.inputs: (width, 3 * width), self.outputs: (width, width)})
        self.tokens, self.heads, self.part = tokens, heads, width // heads

    def _heads(self, rows: np.ndarray, kinds: int) -> np.ndarray:
        """Split projected tokens into attention heads. `kinds` is 3 for concatenated queries, keys and values, else 1.

        The shape changes from [samples * tokens, kinds * width] to [kinds, samples, heads, tokens, head dimension].
        """
        return rows.reshape(-1, self.tokens, kinds, self.heads, self.part).transpose(2, 0, 3, 1, 4)

    def _rows(self, heads: np.ndarray) -> np.ndarray:
        """Merge the attention heads back into one row per token. This is the inverse of `_heads`."""
        return heads.transpose(1, 3, 0, 2, 4).reshape(-1, len(heads) * self.heads * self.part)

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, SavedActivations]:
        """Return the attention output in the shape of `x`, and the activations for the backward pass."""
        query, key, value = self._heads(product(x, weights[self.inputs]), 3)
        scores = product(query, key.swapaxes(2, 3)) / math.sqrt(self.part)
        probs = np.exp(scores - scores.max(axis=3, keepdims=True))
        probs = probs / probs.sum(axis=3, keepdims=True)
        found = self._rows(product(probs, value)[np.newaxis])
        return product(found, weights[self.outputs]), (x, query, key, value, probs, found)

    def by_input(
        self, weights: Arrays, kept: SavedActivations, delta: np.ndarray, wanted: bool = True
    ) -> tuple[np.ndarray, Intermediates]:
        """Backpropagate the output gradient `delta` through self-attention and return the input gradient.

        Also return the gradients at the outputs of the output projection and of the query-key-value projection. The
        weight gradients are computed from them.
        """
        _, query, key, value, probs, _ = kept
        (d_context,) = self._heads(product(delta, weights[self.outputs].T), 1)
        d_probs = product(d_context, value.swapaxes(2, 3))
        grad = probs * (d_probs - (d_probs * probs).sum(axis=3, keepdims=True)) / math.sqrt(self.part)
        d_value = product(probs.swapaxes(2, 3), d_context)
        owed = self._rows(np.stack([product(grad, key), product(grad.swapaxes(2, 3), query), d_value]))
        return product(owed, weights[self.inputs].T), (delta, owed)

    def by_weights(self, kept: SavedActivations, owed: Intermediates, gradients: Arrays, ready: NameCallback) -> None:
        """Write the weight gradients of the output and query-key-value projections, summed over tokens."""
        product(kept[-1].T, owed[0], out=gradients[self.outputs])
        ready(self.outputs)
        product(kept[0].T, owed[1], out=gradients[self.inputs])
        ready(self.inputs)


class NextTokenHead(Layer):
    """A language model head that computes next-token logits from the last token, with weights tied to the embedding.

    O. Press, L. Wolf, "Using the Output Embedding to Improve Language Models", EACL 2017.

    Args:
        table: Name of the shared embedding parameter.
        codes: Vocabulary size.
        tokens: Sequence length.
        width: Model dimension.
    """

    def __init__(self, table: str, codes: int, tokens: int, width: int) -> None:
        super().__init__({table: (codes, width)})
        self.table, self.tokens, self.width = table, tokens, width

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, SavedActivations]:
        """Return next-token logits [samples, vocabulary size], computed from each sample's last token.

        Also return the activations of those last tokens, for the backward pass.
        """
        last = x.reshape(-1, self.tokens, self.width)[:, -1]
        return product(last, weights[self.table].T), last

    def by_input(
        self, weights: Arrays, kept: SavedActivations, delta: np.ndarray, wanted: bool = True
    ) -> tuple[np.ndarray, Intermediates]:
        """Return the input gradient, which is zero except at each sample's last token.

        Also return the output gradient `delta`, from which the weight gradient is computed.
        """
        found = np.zeros_like(delta, shape=(len(delta), self.tokens, self.width))
        found[:, -1] = product(delta, weights[self.table])
        return found.reshape(-1, self.width), delta

    def by_weights(self, kept: SavedActivations, owed: Intermediates, gradients: Arrays, ready: NameCallback) -> None:
        """Write the output head's contribution to the gradient of the tied embedding table, summed over samples."""
        product(owed.T, kept, out=gradients[self.table])
        ready(self.table)


class Transformer(Model):
    """A pre-norm transformer: embeddings, blocks of self-attention and a feed-forward network, and an output head.

    For images, each pixel row is a token and the class is computed from all tokens. For text, the last token predicts
    the next one.

    Args:
        sample_shape: Shape of an image, or (tokens,) for a sequence of token IDs.
        classes: Number of classes, which for text is also the vocabulary size.
        width: Model dimension.
        heads: Number of attention heads.
        blocks: Number of transformer blocks.
    """

    def __init__(self, sample_shape: Shape, classes: int, width: int = 32, heads: int = 4, blocks: int = 2) -> None:
        tokens = sample_shape[0]
        if len(sample_shape) > 1:
            first: Layer = Linear("embedding", "embedding.bias", math.prod(sample_shape[1:]), width)
            last: Layer = Linear("weight", "bias", tokens * width, classes)
        else:
            first, last = Embedding("embedding", classes, width), NextTokenHead("embedding", classes, tokens, width)
        layers: list[Layer] = [first, Positions("positions", tokens, width)]
        for block in range(blocks):
            name = f"block{block + 1}"
            attention = Attention(f"{name}.attention", tokens, width, heads)
            layers += [
                Residual(Norm(f"{name}.norm1", width), attention),
                Residual(Norm(f"{name}.norm2", width), *self.network(block, name, width)),
            ]
        super().__init__(*layers, Norm("norm", width), last)

    def network(self, block: int, name: str, width: int) -> list[Layer]:
        """Return the feed-forward layers of block number `block`, with parameter names prefixed by `name`."""
        return [
            Linear(f"{name}.weight1", f"{name}.bias1", width, 4 * width),
            ReLU(),
            Linear(f"{name}.weight2", f"{name}.bias2", 4 * width, width),
        ]
