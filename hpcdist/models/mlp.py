"""Fully connected models: softmax regression, and perceptrons with one hidden layer over features or characters."""

from __future__ import annotations

import math

from hpcdist.models.layers import Embedding, Linear, ReLU, Shape
from hpcdist.models.model import Model


class Softmax(Model):
    """Softmax regression: logits = x W + b.

    Args:
        sample_shape: Shape of one sample, which is flattened.
        classes: Number of classes.
    """

    def __init__(self, sample_shape: Shape, classes: int) -> None:
        super().__init__(Linear("weight", "bias", math.prod(sample_shape), classes))


class MLP(Model):
    """A multilayer perceptron with one hidden layer: logits = relu(x W1 + b1) W2 + b2.

    Args:
        sample_shape: Shape of one sample, which is flattened.
        classes: Number of classes.
        hidden: Width of the hidden layer.
    """

    def __init__(self, sample_shape: Shape, classes: int, hidden: int = 128) -> None:
        super().__init__(
            Linear("weight1", "bias1", math.prod(sample_shape), hidden),
            ReLU(),
            Linear("weight2", "bias2", hidden, classes),
        )


class Characters(Model):
    """A next-character model: logits = relu(E[x] W1 + b1) W2 + b2.

    Y. Bengio et al., "A Neural Probabilistic Language Model", JMLR 2003, applied to characters instead of words.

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
