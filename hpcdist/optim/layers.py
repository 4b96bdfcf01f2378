"""The division of a flat parameter buffer into layers, and into the shards of layers that a rank owns."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Layer:
    """A range of a flat parameter buffer: one parameter tensor, or the shard of it that a rank owns.

    Attributes:
        name: The name of the layer.
        number: The index of the layer in the model.
        start: The offset of the first element.
        stop: The offset after the last element.
        at: The offset of this range in the optimizer's state arrays, which hold state only for this rank's shards.
        shape: The shape of the whole layer.
    """

    name: str
    number: int
    start: int
    stop: int
    at: int
    shape: tuple[int, ...]

    @property
    def plain(self) -> bool:
        """Whether the tensor has fewer than two axes, like a bias or a normalization scale.

        Such tensors get no weight decay, and no layer-wise learning rate in LARS and LAMB.
        """
        return len(self.shape) < 2


def layers_of(shapes: Mapping[str, tuple[int, ...]]) -> tuple[Layer, ...]:
    """Return the position of each parameter tensor in a flat buffer that stores tensors of these shapes in order."""
    found, start = [], 0
    for number, (name, shape) in enumerate(shapes.items()):
        stop = start + math.prod(shape)
        found.append(Layer(name, number, start, stop, start, shape))
        start = stop
    return tuple(found)


def owned(layers: Sequence[Layer], ranges: Iterable[tuple[int, int]]) -> tuple[Layer, ...]:
    """Return the shards of `layers` that a rank owns, given its (start, stop) `ranges` of the flat parameter buffer."""
    found, at = [], 0
    for begin, end in ranges:
        for layer in layers:
            start, stop = max(begin, layer.start), min(end, layer.stop)
            if start < stop:
                found.append(Layer(layer.name, layer.number, start, stop, at, layer.shape))
                at += stop - start
    return tuple(found)
