"""Gradient bucketing: group adjacent layers of a flat buffer, and put the groups in the order of the passes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from time import perf_counter
from typing import TYPE_CHECKING

import numpy as np

from hpcdist.optim.layers import LayerRange

if TYPE_CHECKING:
    from mpi4py import MPI

DEFAULT = 1 << 20  # bucket size in bytes; large enough that transfer time dominates latency
GPU_DEFAULT = 25 << 20  # as in PyTorch's DDP: a GPU's links are faster, and each bucket costs the host some launches
STEPS_PER_AGREEMENT = 256  # the ranks agree on an order after steps 1, 2, 4 and so on, and then at this interval


@dataclass(frozen=True)
class Bucket:
    """Adjacent layers of a flat buffer whose gradients are reduced together."""

    layers: tuple[LayerRange, ...]

    @property
    def start(self) -> int:
        """Offset of the bucket's first element."""
        return self.layers[0].start

    @property
    def stop(self) -> int:
        """Offset one past the bucket's last element."""
        return self.layers[-1].stop


def buckets_of(layers: Sequence[LayerRange], itemsize: float, nbytes: int = DEFAULT) -> tuple[Bucket, ...]:
    """Group layers into buckets, starting from the last layer.

    Args:
        layers: The layers, in buffer order.
        itemsize: Bytes sent per element, after compression.
        nbytes: Minimum bucket size in bytes, without padding; the final bucket may be smaller. 0 gives one bucket.

    Returns:
        The buckets, last layers first.
    """
    buckets: list[Bucket] = []
    pending: list[LayerRange] = []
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


class BucketOrder:
    """The orders in which the passes fill and use the buckets, as agreed by all ranks. The constructor is collective.

    A bucket is full once it is full on the last rank, and is needed once the first rank uses it. Filling is measured
    in seconds, so that a rank without samples, which fills all buckets at once, has no say. Ranks that hold different
    buckets get parts of one common order.

    Attributes:
        reductions: The numbers of this rank's buckets, in the order for reducing their gradients.
        gathers: The same, in the order for all-gathering their parameters.
        is_as_declared: Whether `reductions` ascends.
    """

    def __init__(self, comm: MPI.Intracomm, buckets: Sequence[Bucket], allreduce: Callable[..., object]) -> None:
        self._comm = comm
        self._allreduce = allreduce
        self._keys = [bucket.layers[0].number for bucket in buckets]  # the same on all ranks that hold a bucket
        last_keys = comm.allgather(max(self._keys, default=0))
        has_replicas = len(last_keys) > comm.size  # their inputs must be equal, which their clocks are not
        self._key_count = 1 + max(last_keys)
        self.reductions = [*range(len(buckets))]
        self.gathers = self.reductions[::-1]
        self.is_as_declared = True
        self._steps = 0
        self._next_agreement = 1 if self._key_count > 1 and comm.size > 1 and not has_replicas else 0
        self._filled: dict[int, float] = {}  # the time at which each bucket became full
        self._used: dict[int, int] = {}  # the position of each bucket's first use

    def note_full(self, number: int) -> None:
        """Note that all gradients of a bucket are ready."""
        self._filled[number] = perf_counter()

    def note_use(self, number: int) -> None:
        """Note that a forward pass reads a parameter of a bucket."""
        self._used.setdefault(number, len(self._used))

    def end_step(self) -> None:
        """End a step, and in some steps adopt the orders that it has shown. Collective."""
        self._steps += 1
        if self._steps == self._next_agreement:
            self._next_agreement += min(self._steps, STEPS_PER_AGREEMENT)
            self._agree()
        self._filled.clear()
        self._used.clear()

    def _agree(self) -> None:
        own = np.full((2, self._key_count), -np.inf)
        first = min(self._filled.values(), default=0.0)
        for number, time in self._filled.items():
            own[0, self._keys[number]] = time - first
        for number, position in self._used.items():
            own[1, self._keys[number]] = -position
        largest = np.empty_like(own)
        self._allreduce(self._comm, own, out=largest, op="max")
        filled, urgency = largest[:, self._keys].tolist()
        declared = range(len(self._keys))
        self.reductions = sorted(declared, key=filled.__getitem__)
        self.gathers = sorted(declared, key=urgency.__getitem__)[::-1]
        self.is_as_declared = self.reductions == [*declared]
