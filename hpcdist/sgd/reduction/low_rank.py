"""PowerSGD: reduce each gradient matrix as the product of two low-rank factors.

T. Vogels et al., "PowerSGD: Practical Low-Rank Gradient Compression for Distributed Optimization", NeurIPS 2019.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING

import numpy as np

from hpcdist.device.transfers import like
from hpcdist.sgd.reduction.bucket_reducers import BucketReducer, BucketTask, Floats

if TYPE_CHECKING:
    from hpcdist.collectives.plan import Plan


class LowRank(BucketReducer):
    """A PowerSGD bucket reducer, which runs one warm-started power iteration per step, with error feedback.

    A layer is sent uncompressed unless its factors are less than half its size.

    Args:
        task: The bucket to reduce.
        rank: Rank of the low-rank approximation.
    """

    def __init__(self, task: BucketTask, rank: int) -> None:
        self.lost = np.zeros_like(task.values)
        self._matrices: dict[str, tuple[Floats, Floats]] = {}  # by layer name: (gradient, residual)
        self._whole: list[Floats] = []
        for layer, values in zip(task.layers, task.views(), strict=True):
            matrix = values.reshape(-1, layer.shape[-1] if layer.shape else 1)
            if 2 * rank * sum(matrix.shape) < matrix.size:
                start = layer.start - task.layers[0].start
                self._matrices[layer.name] = matrix, self.lost[start : start + matrix.size].reshape(matrix.shape)
            else:
                self._whole.append(values.reshape(-1))
        heights, widths = ([matrix.shape[axis] for matrix, _ in self._matrices.values()] for axis in (0, 1))
        left, self._left = _allocate_factors(task.values, heights, rank, sum(map(len, self._whole)))
        right, self._right = _allocate_factors(task.values, widths, rank, 0)
        self._rest = left[rank * sum(heights) :]
        super().__init__(task, task.plan(left))
        self._second = self.extra_plan(right)

    def steps(self) -> Iterator[Plan]:
        """Yield the two all-reduces of a PowerSGD step: the left factors, then the right factors.

        This is algorithm 1 of Vogels et al. (2019), with sums instead of means.
        """
        for (matrix, lost), left, right in zip(self._matrices.values(), self._left, self._right, strict=True):
            matrix += lost
            _renew(right)
            np.matmul(matrix, right, out=left)
        if self._whole:
            np.concatenate(self._whole, out=self._rest)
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
        """The all-reduce plans for the left and the right low-rank factors of the gradient matrices."""
        return [self.plan, self._second]

    @property
    def per_rank_state(self) -> dict[str, Floats]:
        """This rank's error-feedback residual."""
        return {"lost": self.lost}

    @property
    def replicated_state(self) -> dict[str, Floats]:
        """The right factor of each matrix, which warm-starts the next power iteration."""
        return {f"directions/{name}": right for name, right in zip(self._matrices, self._right, strict=True)}


def _allocate_factors(prototype: Floats, heights: list[int], width: int, more: int) -> tuple[Floats, list[Floats]]:
    """Allocate low-rank factor matrices in one flat buffer, in the same kind of memory as `prototype`.

    Returns the buffer, which ends with `more` extra elements, and a (height, width) view for each of `heights`.
    """
    flat_buffer = np.zeros_like(prototype, shape=width * sum(heights) + more)
    ends = accumulate((height * width for height in heights), initial=0)
    return flat_buffer, [flat_buffer[start:stop].reshape(-1, width) for start, stop in pairwise(ends)]


def _renew(directions: Floats) -> None:
    """Replace the all-zero columns of a PowerSGD factor with random values that are the same on all ranks.

    A zero gradient produces such columns, and power iteration would never recover from them.
    """
    gone = ~directions.any(axis=0)
    if gone.any():
        fresh = np.random.default_rng(0).normal(size=directions.shape).astype(np.float32)
        np.copyto(directions, like(directions, fresh), where=gone)


def orthogonalise(matrix: Floats) -> None:
    """Orthonormalize the columns of `matrix` in place with Gram-Schmidt. Zero rows and zero columns stay zero."""
    for number, column in enumerate(matrix.T):
        for before in matrix.T[:number]:
            column -= before * (before @ column)
        norm = np.linalg.norm(column)
        column /= norm if norm > 0 else 1
