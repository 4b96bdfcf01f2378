"""Sums of matrices as products of two thin ones.

T. Vogels et al., "PowerSGD: Practical Low-Rank Gradient Compression for Distributed Optimization", NeurIPS 2019.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import accumulate, pairwise

import numpy as np

from hpcdist.collectives.plan import Plan
from hpcdist.gradients.bucket_reducers import Floats, Sum, Task


class LowRank(Sum):
    """The best known directions of each matrix, one step of a power iteration further with each run.

    What a sum lacks, each rank adds next time. Layers that would not take half the bytes travel as they are.

    Args:
        task: The bucket.
        rank: Of the matrices that are sent.
    """

    def __init__(self, task: Task, rank: int) -> None:
        self.lost = np.zeros_like(task.values)
        self._matrices: dict[str, tuple[Floats, Floats]] = {}  # of layers by name: the numbers, and what they have lost
        self._whole: list[Floats] = []
        for layer, values in zip(task.layers, task.views(), strict=True):
            matrix = values.reshape(-1, layer.shape[-1] if layer.shape else 1)
            if 2 * rank * sum(matrix.shape) < matrix.size:
                start = layer.start - task.layers[0].start
                self._matrices[layer.name] = matrix, self.lost[start : start + matrix.size].reshape(matrix.shape)
            else:
                self._whole.append(values.reshape(-1))
        heights, widths = ([matrix.shape[axis] for matrix, _ in self._matrices.values()] for axis in (0, 1))
        left, self._left = _room(heights, rank, sum(map(len, self._whole)))
        right, self._right = _room(widths, rank, 0)
        self._rest = left[rank * sum(heights) :]
        super().__init__(task, task.plan(left))
        self._second = self.beside(right)

    def steps(self) -> Iterator[Plan]:
        """Algorithm 1 there, with sums in place of means."""
        for (matrix, lost), left, right in zip(self._matrices.values(), self._left, self._right, strict=True):
            matrix += lost
            _renew(right)
            np.matmul(matrix, right, out=left)
        np.concatenate([np.empty(0, np.float32), *self._whole], out=self._rest)
        yield self.plan
        for (matrix, _), left, right in zip(self._matrices.values(), self._left, self._right, strict=True):
            orthogonalise(left)
            np.matmul(matrix.T, left, out=right)
        yield self._second
        for (matrix, lost), left, right in zip(self._matrices.values(), self._left, self._right, strict=True):
            found = left @ right.T
            lost[...] = matrix - found / self.task.comm.size
            matrix[...] = found
        rest = self._rest
        for values in self._whole:
            values[...], rest = rest[: len(values)], rest[len(values) :]

    @property
    def plans(self) -> list[Plan]:
        """Of left and of right factors."""
        return [self.plan, self._second]

    @property
    def apart(self) -> dict[str, Floats]:
        """What sums lack."""
        return {"lost": self.lost}

    @property
    def alike(self) -> dict[str, Floats]:
        """Where the next power iteration begins."""
        return {f"directions/{name}": right for name, right in zip(self._matrices, self._right, strict=True)}


def _room(heights: list[int], width: int, more: int) -> tuple[Floats, list[Floats]]:
    """Matrices [height, width] in one buffer, which has room for more numbers."""
    room = np.zeros(width * sum(heights) + more, np.float32)
    ends = accumulate((height * width for height in heights), initial=0)
    return room, [room[start:stop].reshape(-1, width) for start, stop in pairwise(ends)]


def _renew(directions: Floats) -> None:
    """Replace columns that have come to nothing, as they do where a gradient is 0; on all ranks alike."""
    gone = ~directions.any(axis=0)
    if gone.any():
        directions[:, gone] = np.random.default_rng(0).normal(size=directions.shape)[:, gone]


def orthogonalise(matrix: Floats) -> None:
    """Make columns orthonormal, in place: Gram and Schmidt's way, in which rows of zeros stay so, and columns too."""
    for number, column in enumerate(matrix.T):
        for before in matrix.T[:number]:
            column -= before * (before @ column)
        norm = np.linalg.norm(column)
        column /= norm if norm > 0 else 1
