"""A model of text: an embedding of each character before, a hidden layer, and the next character.

Y. Bengio et al., "A Neural Probabilistic Language Model", JMLR 2003, on characters instead of words.
"""

from __future__ import annotations

import math

from hpcdist.models.layers import Embedding, Linear, ReLU, Shape
from hpcdist.models.model import Model


class Characters(Model):
    """logits = relu(E[x] W1 + b1) W2 + b2, for samples of codes from 0, as many as there are classes."""

    def __init__(self, sample_shape: Shape, classes: int, features: int = 16, hidden: int = 256) -> None:
        super().__init__(
            Embedding("embedding", classes, features),
            Linear("weight1", "bias1", math.prod(sample_shape) * features, hidden),
            ReLU(),
            Linear("weight2", "bias2", hidden, classes),
        )
