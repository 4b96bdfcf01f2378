"""What all models share: named views of a flat vector, initial values, and the loss at the end.

Arrays are NumPy's, or those of a device that take part in NumPy's dispatch, as CuPy's do; the code is one.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Container, Set
from itertools import accumulate
from typing import Any

import numpy as np

from hpcdist.compat.deprecation import renamed_arguments
from hpcdist.models import legacy
from hpcdist.models.layers import Arrays, Chain, Kept, Layer, Said, Shape

Number = Any  # or, on a device, an array without axes that holds it: to look at it is to wait for the device


def views(flat: np.ndarray, shapes: dict[str, Shape]) -> Arrays:
    """Cut `flat` [n] into arrays of the given shapes, in their order; they share its memory."""
    sizes = [math.prod(shape) for shape in shapes.values()]
    pieces = [flat[end - size : end] for size, end in zip(sizes, accumulate(sizes), strict=True)]
    return {name: piece.reshape(shape) for (name, shape), piece in zip(shapes.items(), pieces, strict=True)}


def unheard(name: str) -> None:
    """For who does not want to know."""


class Awaited(dict[str, np.ndarray]):
    """Arrays by name, each of which may have to be waited for before it is used."""

    def __init__(self, arrays: Arrays, need: Said) -> None:
        super().__init__(arrays)
        self._need = need

    def __getitem__(self, name: str) -> np.ndarray:
        self._need(name)
        return super().__getitem__(name)


def cross_entropy(logits: np.ndarray, labels: np.ndarray) -> tuple[Number, Number, np.ndarray]:
    """Softmax cross-entropy of `logits` [n, classes] against `labels` [n].

    Returns:
        The sum of the n losses in nats, how many of the n largest logits are right, and the gradient of the
        sum by the logits [n, classes].
    """
    rows = np.arange(len(labels), like=labels)
    logits = logits.astype(np.result_type(logits, np.float32), copy=False)
    shifted = logits - logits.max(axis=1, keepdims=True)  # exp() cannot overflow
    exponentials = np.exp(shifted)
    totals = exponentials.sum(axis=1, keepdims=True)
    losses = np.log(totals[:, 0]) - shifted[rows, labels]
    correct = np.count_nonzero(logits.argmax(axis=1) == labels)
    gradient = exponentials / totals
    gradient[rows, labels] -= 1
    return losses.sum(dtype=np.float64), correct, gradient


class Model(Chain):
    """A classifier made of layers, without state of its own: it computes with the parameters that it is handed.

    Losses and gradients are sums over the samples, not means. So the sums of p ranks, added and divided by
    the samples of all, are the mean over the whole batch, even if the ranks have unequal parts or none.

    Attributes:
        layers: From the samples to the logits.
        shapes: Shape of every parameter by name, in the order of the flat vector.
        experts: Names of parameters that ranks can share out, as each sees what all of them want of it.
        elsewhere: Names of parameters that only other ranks have.
        tied: Names of parameters that several layers use, whose gradient is the sum of theirs.
    """

    experts: Set[str] = frozenset()
    elsewhere: Set[str] = frozenset()

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        legacy.adapt(cls)

    def __init__(self, *layers: Layer) -> None:
        super().__init__(*layers)
        if not layers and hasattr(type(self), "shapes"):  # a subclass without layers that declares them itself
            del self.shapes
        users = Counter(name for layer in layers for name in layer.shapes)
        self.tied = frozenset(name for name, count in users.items() if count > 1)

    @property
    def size(self) -> int:
        """Number of parameters."""
        return sum(math.prod(shape) for shape in self.shapes.values())

    def initialize(self, seed: int, elsewhere: Container[str] = ()) -> np.ndarray:
        """New parameters float32 [size] in host memory: biases 0, weights normal with variance 2 / inputs.

        K. He et al., "Delving Deep into Rectifiers", ICCV 2015. The last axis of a weight counts its outputs.

        Args:
            seed: Of the random numbers.
            elsewhere: Names of what other ranks have. It stays 0 and untouched, so that it takes no memory.
        """
        generator = np.random.default_rng(seed)
        parameters = np.zeros(self.size, np.float32)
        for name, array in views(parameters, self.shapes).items():
            if array.ndim > 1:
                values = generator.normal(0, math.sqrt(2 / math.prod(array.shape[:-1])), array.shape)
                if name not in elsewhere:
                    array[:] = values
        return parameters

    def adjust(self, parameters: np.ndarray, gradient: np.ndarray) -> None:
        """Change parameters that have no gradient, by what was counted in its place over all samples; clear that.

        Args:
            parameters: [size].
            gradient: [size], the sum over the batch.
        """

    def close(self) -> None:
        """Give back what is MPI's. Collective over the ranks that share the model out."""

    def loss(self, parameters: np.ndarray, x: np.ndarray, y: np.ndarray) -> tuple[Number, Number]:
        """Sum of the losses of the samples `x` [n, ...], `y` [n], and how many are classified right."""
        logits, _ = self._logits(views(parameters, self.shapes), self.accept(x, parameters.dtype))
        total, correct, _ = cross_entropy(logits, y)
        return total, correct

    def loss_and_gradient(
        self,
        parameters: np.ndarray,
        x: np.ndarray,
        y: np.ndarray,
        gradient: np.ndarray,
        *,
        need: Said = unheard,
        ready: Said = unheard,
        scale: float = 1.0,
    ) -> tuple[Number, Number]:
        """As `loss`; the sum of the samples' gradients is written over `gradient` [size].

        Args:
            parameters: [size].
            x: [n, ...].
            y: [n].
            gradient: [size].
            need: Called with the name of a layer before its parameters are used.
            ready: Called with the name of a layer as soon as its gradient is written.
            scale: By which the gradient is multiplied from the start, so that small ones of half types are not lost.
        """
        weights = Awaited(views(parameters, self.shapes), need)
        logits, kept = self._logits(weights, self.accept(x, parameters.dtype))
        total, correct, delta = cross_entropy(logits, y)
        delta = (delta * scale).astype(parameters.dtype, copy=False)
        self.backward(weights, kept, delta, views(gradient, self.shapes), ready)
        return total, correct

    def _logits(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, Kept]:
        """Run `forward`; `legacy.adapt` replaces this method for subclasses whose `forward` returns a list."""
        return self.forward(weights, x)

    @renamed_arguments(activations="kept")
    def backward(
        self, weights: Arrays, kept: Kept, delta: np.ndarray, gradients: Arrays, ready: Said = unheard
    ) -> None:
        """Write the gradients of all weights layer by layer, so that the last are there as soon as can be.

        Args:
            weights: By name.
            kept: As `forward` handed it out.
            delta: [n, classes], the gradient by the logits.
            gradients: By name, where to write.
            ready: To be called with the name of each that is there.
        """
        first = next(number for number, layer in enumerate(self.layers) if layer.shapes)
        begun: Arrays = {}  # gradients of tied parameters, of the layers so far
        for number in range(len(self.layers) - 1, first - 1, -1):
            layer = self.layers[number]
            delta, owed = layer.by_input(weights, kept[number], delta, number > first)
            layer.by_weights(kept[number], owed, gradients, lambda name: name in self.tied or ready(name))
            for name in self.tied & layer.shapes.keys():
                if name in begun:
                    gradients[name] += begun[name]
                begun[name] = gradients[name].copy()
        for name in sorted(self.tied):
            ready(name)
