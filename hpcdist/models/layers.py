"""Neural network layers with hand-written input gradients and weight gradients.

Layers are stateless: `forward` returns the activations that the backward pass needs, and the caller passes them back.
Pipeline schedules can therefore keep several microbatches in flight and compute the two gradients at different times.
The same code runs on NumPy arrays and on device arrays that support NumPy's dispatch protocol, such as CuPy's.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from typing import Any

import numpy as np

Shape = tuple[int, ...]
Arrays = dict[str, np.ndarray]
NameCallback = Callable[[str], object]  # callback that receives a parameter's name
SavedActivations = Any  # activations that `forward` saves for the backward pass
Intermediates = Any  # intermediate values that `by_input` passes to `by_weights`


class Layer(ABC):
    """Base class of stateless layers. Each method receives the parameters as a dictionary of named arrays.

    Args:
        shapes: Shape of each of the layer's parameters, by name. Default: no parameters.
    """

    shapes: dict[str, Shape]
    untrained: Collection[str] = ()  # names of the model's buffers and frozen parameters that the layer uses
    frozen_size = 0  # the number of elements of those parameters
    accumulates = False  # whether `by_weights` adds to the gradients, and `by_input` takes a gradient of any dtype

    def __init__(self, shapes: dict[str, Shape] | None = None) -> None:
        self.shapes = shapes or {}

    def accept(self, x: np.ndarray, dtype: np.dtype) -> np.ndarray:
        """Convert the samples `x` to the compute type `dtype`. Called only on a model's first layer."""
        return x.astype(dtype, copy=False)

    def check(self, x: np.ndarray) -> None:  # noqa: B027
        """Validate the samples `x` as input for this layer. Called only on a model's first layer.

        Raises:
            ValueError: If the layer cannot process the samples.
        """

    @abstractmethod
    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, SavedActivations]:
        """Return the output for the batch `x` [n, ...], and the activations to save for the backward pass."""

    @abstractmethod
    def by_input(
        self, weights: Arrays, kept: SavedActivations, delta: np.ndarray, wanted: bool = True
    ) -> tuple[np.ndarray, Intermediates]:
        """Compute the gradient with respect to the layer's input.

        Args:
            weights: Parameters by name, as in the forward pass.
            kept: Activations saved by `forward`.
            delta: Gradient with respect to the output.
            wanted: Whether the caller needs the input gradient. If False, any array may be returned in its place.

        Returns:
            The input gradient, and the intermediate values that `by_weights` needs.
        """

    def by_weights(self, kept: SavedActivations, owed: Intermediates, gradients: Arrays, ready: NameCallback) -> None:  # noqa: B027
        """Compute the gradients with respect to the layer's parameters.

        Args:
            kept: Activations saved by `forward`.
            owed: Intermediate values returned by `by_input`.
            gradients: Arrays to overwrite with the gradients, by parameter name.
            ready: Callback to call with each parameter's name once its gradient is written.
        """


class Chain(Layer):
    """A sequence of layers, like `torch.nn.Sequential`."""

    def __init__(self, *layers: Layer) -> None:
        super().__init__({name: shape for layer in layers for name, shape in layer.shapes.items()})
        self.layers = layers

    def accept(self, x: np.ndarray, dtype: np.dtype) -> np.ndarray:
        """Convert the samples `x` to the dtype that the chain's first layer needs."""
        return self.layers[0].accept(x, dtype)

    def check(self, x: np.ndarray) -> None:
        """Raise ValueError if the first layer cannot process the samples `x`."""
        self.layers[0].check(x)

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, SavedActivations]:
        """Run all layers in order, and return the output and a list of each layer's saved activations."""
        kept = []
        for layer in self.layers:
            x, saved = layer.forward(weights, x)
            kept.append(saved)
        return x, kept

    def by_input(
        self, weights: Arrays, kept: SavedActivations, delta: np.ndarray, wanted: bool = True
    ) -> tuple[np.ndarray, Intermediates]:
        """Backpropagate the output gradient `delta` through all layers.

        Return the input gradient, and for each layer the intermediate values that its weight gradients need.
        """
        owed = []
        for place in range(len(self.layers) - 1, -1, -1):
            delta, intermediates = self.layers[place].by_input(weights, kept[place], delta, wanted or place > 0)
            owed.append(intermediates)
        return delta, owed[::-1]

    def by_weights(self, kept: SavedActivations, owed: Intermediates, gradients: Arrays, ready: NameCallback) -> None:
        """Write the parameter gradients of all layers, from the last layer to the first."""
        for layer, saved, intermediates in zip(self.layers[::-1], kept[::-1], owed[::-1], strict=True):
            layer.by_weights(saved, intermediates, gradients, ready)


class Residual(Chain):
    """A residual block: y = x + f(x), where f is a chain of layers.

    K. He et al., "Deep Residual Learning for Image Recognition", CVPR 2016.
    """

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, SavedActivations]:
        """Return x + f(x), where f is the block's chain of layers, and f's activations for the backward pass."""
        y, kept = super().forward(weights, x)
        return x + y, kept

    def by_input(
        self, weights: Arrays, kept: SavedActivations, delta: np.ndarray, wanted: bool = True
    ) -> tuple[np.ndarray, Intermediates]:
        """Return the input gradient: the sum of the gradients through the skip connection and through the inner layers.

        Also return the intermediate values that the inner layers' weight gradients need.
        """
        inner, owed = super().by_input(weights, kept, delta, wanted)
        return delta + inner if wanted else delta, owed


class Linear(Layer):
    """A fully connected layer: y = x W + b, with the input reshaped to rows of `inputs` elements.

    Args:
        weight: Name of the parameter W.
        bias: Name of the parameter b.
        inputs: Number of input features per row. A row is a sample or a part of one, such as a token.
        outputs: Number of output features per row.
    """

    def __init__(self, weight: str, bias: str, inputs: int, outputs: int) -> None:
        super().__init__({weight: (inputs, outputs), bias: (outputs,)})
        self.weight, self.bias, self.inputs = weight, bias, inputs

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, SavedActivations]:
        """Return x W + b with shape [rows, outputs], and the input `x`, which the backward pass needs."""
        return product(x.reshape(-1, self.inputs), weights[self.weight]) + weights[self.bias], x

    def by_input(
        self, weights: Arrays, kept: SavedActivations, delta: np.ndarray, wanted: bool = True
    ) -> tuple[np.ndarray, Intermediates]:
        """Return the input gradient, and the output gradient `delta`, from which the weight gradients are computed."""
        return product(delta, weights[self.weight].T).reshape(kept.shape) if wanted else delta, delta

    def by_weights(self, kept: SavedActivations, owed: Intermediates, gradients: Arrays, ready: NameCallback) -> None:
        """Write the bias and weight gradients to `gradients`, summed over the batch."""
        total(owed, out=gradients[self.bias])
        ready(self.bias)
        product(kept.reshape(-1, self.inputs).T, owed, out=gradients[self.weight])
        ready(self.weight)


class ReLU(Layer):
    """The ReLU activation: y = max(x, 0)."""

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, SavedActivations]:
        """Return max(x, 0) twice: as the output, and as the activation to save for the backward pass."""
        y = np.maximum(x, 0)
        return y, y

    def by_input(
        self, weights: Arrays, kept: SavedActivations, delta: np.ndarray, wanted: bool = True
    ) -> tuple[np.ndarray, Intermediates]:
        """Return the input gradient: `delta` where the output was positive, and zero elsewhere."""
        return delta * (kept > 0), None


class Embedding(Layer):
    """An embedding table that maps each token ID to a vector.

    Args:
        table: Name of the table parameter.
        codes: Vocabulary size. Token IDs range from 0 to `codes - 1`.
        features: Embedding dimension.
    """

    def __init__(self, table: str, codes: int, features: int) -> None:
        super().__init__({table: (codes, features)})
        self.table, self.codes, self.features = table, codes, features

    def accept(self, x: np.ndarray, dtype: np.dtype) -> np.ndarray:
        """Return the token IDs unconverted, because bfloat16 cannot represent all integers above 256."""
        return x

    def check(self, x: np.ndarray) -> None:
        """Raise ValueError unless all elements of `x` are valid token IDs."""
        if x.size and (bool((x != np.rint(x)).any()) or not 0 <= float(x.min()) <= float(x.max()) < self.codes):
            raise ValueError(
                f"samples must be token IDs (integers from 0 to {self.codes - 1}), but some are not; "
                "choose another --model, or --data text"
            )

    def _ones(self, x: np.ndarray, dtype: np.dtype) -> np.ndarray:
        """One-hot encode `x`. A matrix product with the result is faster than a scatter-add."""
        return np.equal(x.reshape(-1, 1), np.arange(self.codes, like=x)).astype(dtype)

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, SavedActivations]:
        """Map token IDs [n, ...] to embeddings [n, ..., features]. Also return the IDs, for the backward pass."""
        table = weights[self.table]
        return product(self._ones(x, table.dtype), table).reshape(*x.shape, self.features), x

    def by_input(
        self, weights: Arrays, kept: SavedActivations, delta: np.ndarray, wanted: bool = True
    ) -> tuple[np.ndarray, Intermediates]:
        """Return zeros as the input gradient, because token IDs have none.

        Also return the output gradient `delta`, from which the embedding table's gradient is computed.
        """
        return np.zeros_like(kept), delta

    def by_weights(self, kept: SavedActivations, owed: Intermediates, gradients: Arrays, ready: NameCallback) -> None:
        """Write the embedding table's gradient: for each token ID, the sum of the output gradients where it occurs."""
        product(self._ones(kept, owed.dtype).T, owed.reshape(-1, self.features), out=gradients[self.table])
        ready(self.table)


def product(a: np.ndarray, b: np.ndarray, out: np.ndarray | None = None) -> np.ndarray:
    """Return a @ b. Half-precision inputs are multiplied and accumulated in float32, as on tensor cores."""
    if a.dtype.itemsize > 2:
        return np.matmul(a, b) if out is None else np.matmul(a, b, out=out)
    wide = np.matmul(a.astype(np.float32), b.astype(np.float32))
    if out is None:
        return wide.astype(a.dtype)
    out[...] = wide
    return out


def total(delta: np.ndarray, out: np.ndarray) -> None:
    """Sum `delta` over all axes but the last into `out`, accumulating in at least float32."""
    out[...] = delta.sum(axis=tuple(range(delta.ndim - 1)), dtype=np.promote_types(delta.dtype, np.float32))
