"""Layers with explicit gradients, of which models are made: by their input, and by their parameters.

A layer has no state: what its gradients need, it hands out and takes back. So several parts of a batch may be under way
at once, and the two gradients may be taken at different times, as pipelines want. Arrays are NumPy's, or those of a
device that take part in NumPy's dispatch, as CuPy's do; the code is one.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

import numpy as np

Shape = tuple[int, ...]
Arrays = dict[str, np.ndarray]
Said = Callable[[str], object]  # called with the name of a parameter
Kept = Any  # what a layer knows of its forward pass
Owed = Any  # what it needs besides for the gradient by its parameters


class Layer(ABC):
    """A function of its input and its parameters, which are handed to it by name.

    Attributes:
        shapes: Of its parameters, by name.
    """

    shapes: dict[str, Shape]

    def __init__(self, shapes: dict[str, Shape] | None = None) -> None:
        self.shapes = shapes or {}

    def accept(self, x: np.ndarray, dtype: np.dtype) -> np.ndarray:
        """Samples as this layer takes them where it is the first: in the type that the model computes with."""
        return x.astype(dtype, copy=False)

    def check(self, x: np.ndarray) -> None:  # noqa: B027
        """See that this layer takes such samples where it is the first.

        Raises:
            ValueError: it does not.
        """

    @abstractmethod
    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, Kept]:
        """The output for `x` [n, ...], and what the gradients will need."""

    @abstractmethod
    def by_input(self, weights: Arrays, kept: Kept, delta: np.ndarray, wanted: bool = True) -> tuple[np.ndarray, Owed]:
        """The gradient by the input, and what `by_weights` will need.

        Args:
            weights: As in the forward pass.
            kept: What that handed out.
            delta: The gradient by the output.
            wanted: Whether anybody wants the gradient by the input; if not, any array may stand for it.
        """

    def by_weights(self, kept: Kept, owed: Owed, gradients: Arrays, ready: Said) -> None:  # noqa: B027
        """Write the gradients by the parameters, and say the name of each that is there."""


class Chain(Layer):
    """Layers one after the other."""

    def __init__(self, *layers: Layer) -> None:
        super().__init__({name: shape for layer in layers for name, shape in layer.shapes.items()})
        self.layers = layers

    def accept(self, x: np.ndarray, dtype: np.dtype) -> np.ndarray:
        """As the first takes them."""
        return self.layers[0].accept(x, dtype)

    def check(self, x: np.ndarray) -> None:
        """See that the first takes them."""
        self.layers[0].check(x)

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, Kept]:
        """What the last makes of it."""
        kept = []
        for layer in self.layers:
            x, its = layer.forward(weights, x)
            kept.append(its)
        return x, kept

    def by_input(self, weights: Arrays, kept: Kept, delta: np.ndarray, wanted: bool = True) -> tuple[np.ndarray, Owed]:
        """Through all of them, from the last on."""
        owed = []
        for place in range(len(self.layers) - 1, -1, -1):
            delta, its = self.layers[place].by_input(weights, kept[place], delta, wanted or place > 0)
            owed.append(its)
        return delta, owed[::-1]

    def by_weights(self, kept: Kept, owed: Owed, gradients: Arrays, ready: Said) -> None:
        """Of each, from the last on."""
        for layer, its, more in zip(self.layers[::-1], kept[::-1], owed[::-1], strict=True):
            layer.by_weights(its, more, gradients, ready)


class Residual(Chain):
    """y = x + f(x), where f is a chain of layers.

    K. He et al., "Deep Residual Learning for Image Recognition", CVPR 2016.
    """

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, Kept]:
        """In the shape of `x`."""
        y, kept = super().forward(weights, x)
        return x + y, kept

    def by_input(self, weights: Arrays, kept: Kept, delta: np.ndarray, wanted: bool = True) -> tuple[np.ndarray, Owed]:
        """By both ways."""
        inner, owed = super().by_input(weights, kept, delta, wanted)
        return delta + inner if wanted else delta, owed


class Linear(Layer):
    """y = x W + b, of rows.

    Args:
        weight: Name of W.
        bias: Name of b.
        inputs: Elements of a row: a sample, or a part of one.
        outputs: Elements of what comes of it.
    """

    def __init__(self, weight: str, bias: str, inputs: int, outputs: int) -> None:
        super().__init__({weight: (inputs, outputs), bias: (outputs,)})
        self.weight, self.bias, self.inputs = weight, bias, inputs

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, Kept]:
        """[n, ...] to [rows, outputs]."""
        return product(x.reshape(-1, self.inputs), weights[self.weight]) + weights[self.bias], x

    def by_input(self, weights: Arrays, kept: Kept, delta: np.ndarray, wanted: bool = True) -> tuple[np.ndarray, Owed]:
        """In the shape of the input."""
        return product(delta, weights[self.weight].T).reshape(kept.shape) if wanted else delta, delta

    def by_weights(self, kept: Kept, owed: Owed, gradients: Arrays, ready: Said) -> None:
        """Sums over the rows."""
        total(owed, out=gradients[self.bias])
        ready(self.bias)
        product(kept.reshape(-1, self.inputs).T, owed, out=gradients[self.weight])
        ready(self.weight)


class ReLU(Layer):
    """y = max(x, 0)."""

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, Kept]:
        """In the shape of `x`."""
        y = np.maximum(x, 0)
        return y, y

    def by_input(self, weights: Arrays, kept: Kept, delta: np.ndarray, wanted: bool = True) -> tuple[np.ndarray, Owed]:
        """None where nothing went through."""
        return delta * (kept > 0), None


class Embedding(Layer):
    """A row of a table for each code, an integer from 0 on.

    Args:
        table: Its name.
        codes: How many there are.
        features: Elements of a row.
    """

    def __init__(self, table: str, codes: int, features: int) -> None:
        super().__init__({table: (codes, features)})
        self.table, self.codes, self.features = table, codes, features

    def accept(self, x: np.ndarray, dtype: np.dtype) -> np.ndarray:
        """Codes as they are: bfloat16 has no 257."""
        return x

    def check(self, x: np.ndarray) -> None:
        """See that samples are codes."""
        if x.size and (bool((x != np.rint(x)).any()) or not 0 <= float(x.min()) <= float(x.max()) < self.codes):
            raise ValueError(
                f"samples must be codes of characters, integers from 0 to {self.codes - 1}, but some are not; "
                "choose another --model, or --data text"
            )

    def _ones(self, x: np.ndarray, dtype: np.dtype) -> np.ndarray:
        """Each code as a row with a single 1: a product with them is quicker than sums at many places."""
        return np.equal(x.reshape(-1, 1), np.arange(self.codes, like=x)).astype(dtype)

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, Kept]:
        """[n, ...] to [n, ..., features]."""
        table = weights[self.table]
        return product(self._ones(x, table.dtype), table).reshape(*x.shape, self.features), x

    def by_input(self, weights: Arrays, kept: Kept, delta: np.ndarray, wanted: bool = True) -> tuple[np.ndarray, Owed]:
        """A code has none."""
        return np.zeros_like(kept), delta

    def by_weights(self, kept: Kept, owed: Owed, gradients: Arrays, ready: Said) -> None:
        """Of a row, the sum over all places where its code stands."""
        product(self._ones(kept, owed.dtype).T, owed.reshape(-1, self.features), out=gradients[self.table])
        ready(self.table)


def product(a: np.ndarray, b: np.ndarray, out: np.ndarray | None = None) -> np.ndarray:
    """A @ b. Half types are multiplied, and their products added, in float32, as tensor cores do."""
    if a.dtype.itemsize > 2:
        return np.matmul(a, b) if out is None else np.matmul(a, b, out=out)
    wide = np.matmul(a.astype(np.float32), b.astype(np.float32))
    if out is None:
        return wide.astype(a.dtype)
    out[...] = wide
    return out


def total(delta: np.ndarray, out: np.ndarray) -> None:
    """Add up all but the last axis of `delta`, in float32 at least, into `out`."""
    out[...] = delta.sum(axis=tuple(range(delta.ndim - 1)), dtype=np.result_type(delta, np.float32))
