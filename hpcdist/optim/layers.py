"""The division of a flat parameter buffer into layers, and into the shards of layers that a rank owns."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

import numpy as np

from hpcdist.device import accelerator_of

# On a GPU, each layer begins at a multiple of this many elements. In float32, these are the 512 bytes of PyTorch's and
# CuPy's allocators. Compiled kernels rely on aligned parameters without checking their addresses.
# Checkpoints, codecs and a `Model` subclass's methods on flat vectors never see the padding.
ALIGNMENT = 128
FIRST_AXIS, LAST_AXIS = 0, -1  # the output axis of a weight: in PyTorch, and in hpcdist's models


@dataclass(frozen=True)
class LayerRange:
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
    def size(self) -> int:
        """The number of elements in the range."""
        return self.stop - self.start

    @property
    def plain(self) -> bool:
        """Whether the tensor has fewer than two axes, like a bias or a normalization scale.

        Such tensors get no weight decay, and no layer-wise learning rate in LARS and LAMB.
        """
        return len(self.shape) < 2


def is_on_gpu(array: Any) -> bool:
    """Return whether `array` is in the memory of a CUDA device."""
    return accelerator_of(array) is not None


def layers_of(shapes: Mapping[str, tuple[int, ...]], alignment: int = 1) -> tuple[LayerRange, ...]:
    """Return the position of each parameter tensor in a flat buffer that stores tensors of these shapes in order.

    Each begins at a multiple of `alignment` elements. The padding between them belongs to no layer, and holds zeros.
    """
    layers = []
    start = 0
    for number, (name, shape) in enumerate(shapes.items()):
        start += -start % alignment
        stop = start + math.prod(shape)
        layers.append(LayerRange(name, number, start, stop, start, shape))
        start = stop
    return tuple(layers)


def owned(layers: Sequence[LayerRange], ranges: Iterable[tuple[int, int]], lanes: int = 1) -> tuple[LayerRange, ...]:
    """Return the shards of `layers` that a rank owns, given its (start, stop) `ranges` of the flat parameter buffer.

    The offsets of a shard in that buffer and in the state are equal modulo `lanes`, which vector loads need.
    """
    shards = []
    state_offset = 0
    for begin, end in ranges:
        for layer in layers:
            start = max(begin, layer.start)
            stop = min(end, layer.stop)
            if start < stop:
                state_offset += (start - state_offset) % lanes
                shards.append(LayerRange(layer.name, layer.number, start, stop, state_offset, layer.shape))
                state_offset += stop - start
    return tuple(shards)


def guessed_output_axis(shapes: Mapping[str, Sequence[int]]) -> int | None:
    """Return the axis that has the length of a bias in more of a model's weights, or None if neither does."""
    biases = {shape[0] for shape in shapes.values() if len(shape) == 1}
    lead = sum((shape[0] in biases) - (shape[-1] in biases) for shape in shapes.values() if len(shape) > 1)
    if lead == 0:
        return None
    return FIRST_AXIS if lead > 0 else LAST_AXIS


def views(flat: np.ndarray, shapes: Mapping[str, tuple[int, ...]]) -> dict[str, np.ndarray]:
    """Split the vector `flat` into named views with the given shapes, in the order of `shapes`.

    A vector of training on a GPU has padding that aligns the views. Its length tells it from a vector without.
    """
    sizes = [math.prod(shape) for shape in shapes.values()]
    ends = [*accumulate(sizes)]
    if ends and len(flat) > ends[-1]:
        padded = layers_of(shapes, ALIGNMENT)
        if len(flat) == padded[-1].stop:
            ends = [layer.stop for layer in padded]
    pieces = [flat[end - size : end] for size, end in zip(sizes, ends, strict=True)]
    return {name: piece.reshape(shape) for (name, shape), piece in zip(shapes.items(), pieces, strict=True)}


def flattened(arrays: Mapping[str, np.ndarray], layers: Sequence[LayerRange]) -> np.ndarray:
    """Return a new vector with the `arrays` at the places of `layers`, and zeros between. Empty layers take none."""
    dtype = np.result_type(*{array.dtype for array in arrays.values()})
    flat = np.zeros_like(arrays[layers[0].name], dtype, order="C", shape=layers[-1].stop)
    for layer in layers:
        if layer.size:
            flat[layer.start : layer.stop] = arrays[layer.name].ravel()
    return flat
