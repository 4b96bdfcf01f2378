"""Linear layers: softmax regression, and a perceptron with one hidden layer of rectifiers."""

from __future__ import annotations

import math

from hpcdist.models.layers import Linear, ReLU, Shape
from hpcdist.models.model import Model


class Softmax(Model):
    """logits = x W + b."""

    def __init__(self, sample_shape: Shape, classes: int) -> None:
        super().__init__(Linear("weight", "bias", math.prod(sample_shape), classes))


class MLP(Model):
    """logits = relu(x W1 + b1) W2 + b2."""

    def __init__(self, sample_shape: Shape, classes: int, hidden: int = 128) -> None:
        super().__init__(
            Linear("weight1", "bias1", math.prod(sample_shape), hidden),
            ReLU(),
            Linear("weight2", "bias2", hidden, classes),
        )
