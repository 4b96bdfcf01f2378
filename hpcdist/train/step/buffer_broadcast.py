"""Copy a model's buffers, such as BatchNorm statistics, from one replica to the others as one flat array."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise
from operator import is_
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.collectives.call import calls
from hpcdist.optim.layers import ALIGNMENT, is_on_gpu, layers_of


class BufferBroadcast:
    """Broadcasts a fixed list of arrays. On a GPU, one launch packs or unpacks all contiguous ones.

    The arrays stay where the model has allocated them, because it may have other views of their memory.
    The values of the last `run` or `back_up` are kept for `roll_back`.
    """

    def __init__(self, arrays: Sequence[Any]) -> None:
        self._arrays = arrays
        self._others = []
        self._kept: list[Any] = []  # the values of the others
        packed = []
        for array in sorted(arrays, key=lambda array: -array.itemsize):  # a GPU needs aligned elements
            if not (is_on_gpu(array) and array.flags.c_contiguous):
                self._others.append(array)
            elif array.size:
                packed.append(array.ravel().view(np.uint8))
        self._bucket = None
        if packed:
            from hpcdist.kernels.bucket import Bucket

            layers = layers_of({str(number): array.shape for number, array in enumerate(packed)}, ALIGNMENT)
            self._bucket = Bucket(packed, starts=[layer.start for layer in layers], borrowed=True)
            self._flat = np.zeros_like(packed[0], shape=layers[-1].stop)

    def is_for(self, arrays: Sequence[Any]) -> bool:
        """Return whether these are the arrays that the constructor got."""
        return len(arrays) == len(self._arrays) and all(map(is_, arrays, self._arrays))

    def run(self, comm: MPI.Intracomm, root: int) -> None:
        """Give all ranks the values of `root`. Collective."""
        if self._bucket:
            if comm.rank == root:
                self._bucket.pack(self._flat)
            calls.bcast(comm, self._flat, root)
            if comm.rank != root:
                self._bucket.unpack(self._flat)
        if self._others:
            parts = [array.ravel().view(np.uint8) for array in self._others]
            joined = calls.bcast(comm, np.concatenate(parts), root)
            ranges = pairwise(accumulate(map(len, parts), initial=0))
            self._kept = [
                joined[start:stop].view(array.dtype).reshape(array.shape)
                for array, (start, stop) in zip(self._others, ranges, strict=True)
            ]
            self._write_others()

    def back_up(self) -> None:
        """Keep this rank's present values."""
        if self._bucket:
            self._bucket.pack(self._flat)
        self._kept = [array.copy() for array in self._others]

    def roll_back(self, target: BufferBroadcast) -> None:
        """Write the kept values to the arrays of `target`, which is this object unless the model has new arrays."""
        if target._bucket:
            target._bucket.unpack(self._flat)
        target._kept = self._kept
        target._write_others()

    def _write_others(self) -> None:
        for array, values in zip(self._others, self._kept, strict=True):
            array[...] = values
