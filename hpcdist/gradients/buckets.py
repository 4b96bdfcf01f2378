"""Gradient bucketing: group adjacent layers of a flat buffer, in the order of the backward pass."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from hpcdist.optim.layers import Layer

DEFAULT = 1 << 20  # bucket size in bytes; large enough that transfer time dominates latency
GPU_DEFAULT = 25 << 20  # as in PyTorch's DDP: a GPU's links are faster, and each bucket costs the host some launches


@dataclass(frozen=True)
class Bucket:
    """Adjacent layers of a flat buffer whose gradients are reduced together."""

    layers: tuple[Layer, ...]

    @property
    def start(self) -> int:
        """Offset of the bucket's first element."""
        return self.layers[0].start

    @property
    def stop(self) -> int:
        """Offset one past the bucket's last element."""
        return self.layers[-1].stop


def buckets_of(layers: Sequence[Layer], itemsize: float, nbytes: int = DEFAULT) -> tuple[Bucket, ...]:
    """Group layers into buckets, starting from the last layer.

    Args:
        layers: The layers, in buffer order.
        itemsize: Bytes sent per element, after compression.
        nbytes: Minimum bucket size in bytes, without padding; the final bucket may be smaller. 0 gives one bucket.

    Returns:
        The buckets, last layers first.
    """
    buckets: list[Bucket] = []
    pending: list[Layer] = []
    count = 0
    for layer in reversed(layers):
        pending.insert(0, layer)
        count += layer.size
        is_full = nbytes and count * itemsize >= nbytes
        if is_full or layer is layers[0]:
            buckets.append(Bucket(tuple(pending)))
            pending = []
            count = 0
    return tuple(buckets)
