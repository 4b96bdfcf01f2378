"""A small transformer: tokens that look at each other, and the class of all of them together.

A. Vaswani et al., "Attention Is All You Need", NeurIPS 2017; norms come first, as in R. Xiong et al., "On Layer
Normalization in the Transformer Architecture", ICML 2020. The tokens of all samples are rows, one behind the other.
"""

from __future__ import annotations

import math

import numpy as np

from hpcdist.models.layers import (
    Arrays,
    Embedding,
    Kept,
    Layer,
    Linear,
    Owed,
    ReLU,
    Residual,
    Said,
    Shape,
    product,
    total,
)
from hpcdist.models.model import Model

EPSILON = 1e-5  # beside the mean square of a token, which may be 0


class Positions(Layer):
    """Adds to each token a row of a table that tells its place in the sample.

    Args:
        table: Its name.
        tokens: Of a sample.
        width: Elements of a token.
    """

    def __init__(self, table: str, tokens: int, width: int) -> None:
        super().__init__({table: (tokens, width)})
        self.table, self.sample, self.width = table, tokens * width, width

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, Kept]:
        """Anything with the elements of all tokens to rows."""
        placed = x.reshape(-1, self.sample) + weights[self.table].reshape(-1)
        return placed.reshape(-1, self.width), x.shape

    def by_input(self, weights: Arrays, kept: Kept, delta: np.ndarray, wanted: bool = True) -> tuple[np.ndarray, Owed]:
        """As it is."""
        return delta.reshape(kept), delta

    def by_weights(self, kept: Kept, owed: Owed, gradients: Arrays, ready: Said) -> None:
        """Sums over samples."""
        total(owed.reshape(-1, self.sample), out=gradients[self.table].reshape(-1))
        ready(self.table)


class Norm(Layer):
    """y = x / rms(x) (1 + s), for each row.

    B. Zhang, R. Sennrich, "Root Mean Square Layer Normalization", NeurIPS 2019.

    Args:
        scale: Name of s.
        width: Elements of a row.
    """

    def __init__(self, scale: str, width: int) -> None:
        super().__init__({scale: (width,)})
        self.scale = scale

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, Kept]:
        """In the shape of `x`."""
        wide = x.astype(np.result_type(x, np.float32), copy=False)
        shrink = 1 / np.sqrt(np.square(wide).mean(axis=1, keepdims=True) + EPSILON)
        even = wide * shrink
        return (even * (1 + weights[self.scale])).astype(x.dtype, copy=False), (even, shrink)

    def by_input(self, weights: Arrays, kept: Kept, delta: np.ndarray, wanted: bool = True) -> tuple[np.ndarray, Owed]:
        """Less what would only make a row longer."""
        even, shrink = kept
        slope = delta * (1 + weights[self.scale])
        found = shrink * (slope - even * (slope * even).mean(axis=1, keepdims=True))
        return found.astype(delta.dtype, copy=False), delta

    def by_weights(self, kept: Kept, owed: Owed, gradients: Arrays, ready: Said) -> None:
        """Sums over rows."""
        total(owed * kept[0], out=gradients[self.scale])
        ready(self.scale)


class Attention(Layer):
    """Each token takes from all tokens of its sample, more from those whose key is like its query.

    Args:
        name: Of its two matrices: NAME.inputs makes queries, keys and values, NAME.outputs mixes what the heads found.
        tokens: Of a sample.
        width: Elements of a token.
        heads: Which do this side by side, each with its part of the width.
    """

    def __init__(self, name: str, tokens: int, width: int, heads: int) -> None:
        self.inputs, self.outputs = f"{name}.inputs", f"{name}.outputs"
        super().__init__({self.inputs: (width, 3 * width), self.outputs: (width, width)})
        self.tokens, self.heads, self.part = tokens, heads, width // heads

    def _heads(self, rows: np.ndarray, kinds: int) -> np.ndarray:
        """[samples * tokens, kinds * width] to [kinds, samples, heads, tokens, part]."""
        return rows.reshape(-1, self.tokens, kinds, self.heads, self.part).transpose(2, 0, 3, 1, 4)

    def _rows(self, heads: np.ndarray) -> np.ndarray:
        """The same back."""
        return heads.transpose(1, 3, 0, 2, 4).reshape(-1, len(heads) * self.heads * self.part)

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, Kept]:
        """In the shape of `x`."""
        query, key, value = self._heads(product(x, weights[self.inputs]), 3)
        likeness = product(query, key.swapaxes(2, 3)) / math.sqrt(self.part)
        share = np.exp(likeness - likeness.max(axis=3, keepdims=True))
        share = share / share.sum(axis=3, keepdims=True)
        found = self._rows(product(share, value)[np.newaxis])
        return product(found, weights[self.outputs]), (x, query, key, value, share, found)

    def by_input(self, weights: Arrays, kept: Kept, delta: np.ndarray, wanted: bool = True) -> tuple[np.ndarray, Owed]:
        """By queries, keys and values."""
        _, query, key, value, share, _ = kept
        (by_found,) = self._heads(product(delta, weights[self.outputs].T), 1)
        by_share = product(by_found, value.swapaxes(2, 3))
        slope = share * (by_share - (by_share * share).sum(axis=3, keepdims=True)) / math.sqrt(self.part)
        by_value = product(share.swapaxes(2, 3), by_found)
        owed = self._rows(np.stack([product(slope, key), product(slope.swapaxes(2, 3), query), by_value]))
        return product(owed, weights[self.inputs].T), (delta, owed)

    def by_weights(self, kept: Kept, owed: Owed, gradients: Arrays, ready: Said) -> None:
        """Sums over rows."""
        product(kept[-1].T, owed[0], out=gradients[self.outputs])
        ready(self.outputs)
        product(kept[0].T, owed[1], out=gradients[self.inputs])
        ready(self.inputs)


class Next(Layer):
    """How likely each code comes next: how much the last token of a sample is like its row of the embedding.

    O. Press, L. Wolf, "Using the Output Embedding to Improve Language Models", EACL 2017.

    Args:
        table: Name of the embedding, which this layer shares.
        codes: How many there are.
        tokens: Of a sample.
        width: Elements of a token.
    """

    def __init__(self, table: str, codes: int, tokens: int, width: int) -> None:
        super().__init__({table: (codes, width)})
        self.table, self.tokens, self.width = table, tokens, width

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, Kept]:
        """[samples * tokens, width] to [samples, codes]."""
        last = x.reshape(-1, self.tokens, self.width)[:, -1]
        return product(last, weights[self.table].T), last

    def by_input(self, weights: Arrays, kept: Kept, delta: np.ndarray, wanted: bool = True) -> tuple[np.ndarray, Owed]:
        """None but by last tokens."""
        found = np.zeros_like(delta, shape=(len(delta), self.tokens, self.width))
        found[:, -1] = product(delta, weights[self.table])
        return found.reshape(-1, self.width), delta

    def by_weights(self, kept: Kept, owed: Owed, gradients: Arrays, ready: Said) -> None:
        """Sums over samples."""
        product(owed.T, kept, out=gradients[self.table])
        ready(self.table)


class Transformer(Model):
    """Tokens, blocks of attention and a small network for each token, and logits.

    Of images, all tokens of a sample together have one class. Of text, the last one tells the next code.

    Args:
        sample_shape: Of images, whose rows are the tokens, or (tokens,) of codes of characters.
        classes: How many there are; of codes as well.
        width: Elements of a token.
        heads: Of each attention.
        blocks: How many there are.
    """

    def __init__(self, sample_shape: Shape, classes: int, width: int = 32, heads: int = 4, blocks: int = 2) -> None:
        tokens = sample_shape[0]
        if len(sample_shape) > 1:
            first: Layer = Linear("embedding", "embedding.bias", math.prod(sample_shape[1:]), width)
            last: Layer = Linear("weight", "bias", tokens * width, classes)
        else:
            first, last = Embedding("embedding", classes, width), Next("embedding", classes, tokens, width)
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
        """What a block does with each token by itself."""
        return [
            Linear(f"{name}.weight1", f"{name}.bias1", width, 4 * width),
            ReLU(),
            Linear(f"{name}.weight2", f"{name}.bias2", 4 * width, width),
        ]
