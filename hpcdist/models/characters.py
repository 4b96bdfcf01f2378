"""A character-level language model: embeddings of the preceding characters, one hidden layer, next-character logits.

Y. Bengio et al., "A Neural Probabilistic Language Model", JMLR 2003, applied to characters instead of words.
"""

from __future__ import annotations

import math

from hpcdist.models.layers import Embedding, Linear, ReLU, Shape
from hpcdist.models.model import Model


class Characters(Model):
    """A next-character model: logits = relu(E[x] W1 + b1) W2 + b2.

    Args:
        sample_shape: Shape of one sample, a context of token IDs from 0 to `classes - 1`.
        classes: Vocabulary size.
        features: Embedding dimension.
        hidden: Width of the hidden layer.
    """

    def __init__(self, sample_shape: Shape, classes: int, features: int = 16, hidden: int = 256) -> None:
        super().__init__(
            Embedding("embedding", classes, features),
            Linear("weight1", "bias1", math.prod(sample_shape) * features, hidden),
            ReLU(),
            Linear("weight2", "bias2", hidden, classes),
        )
