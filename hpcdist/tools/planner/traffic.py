"""Rank-to-rank traffic matrices of one training step with data, pipeline and expert parallelism."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from hpcdist.parallel.mesh import Mesh

Matrix = NDArray[np.float64]


def traffic(
    size: int, stages: int, sharers: int, gradients: float, activations: float, tokens: float
) -> dict[str, Matrix]:
    """Return the bytes that each rank sends to each other rank in one training step.

    Args:
        size: Total number of ranks.
        stages: Pipeline-parallel degree.
        sharers: Expert-parallel degree.
        gradients: Gradient bytes per rank. A ring all-reduces them over all ranks of the same stage.
        activations: Bytes that a stage sends to the next stage. The backward pass returns the same amount.
        tokens: Bytes of tokens that a rank dispatches, spread evenly over its expert-parallel group. They are counted
            four times: dispatch and combine, in the forward and the backward pass.

    Returns:
        A [size, size] matrix, indexed by [sender, receiver], for each of "gradients", "activations" and "tokens".

    Raises:
        ValueError: If `size` is not a multiple of `stages * sharers`.
    """
    mesh = Mesh.of(size, 0, stages, sharers)
    ranks = np.arange(size).reshape(mesh.copies, stages, sharers)
    found = {kind: np.zeros((size, size)) for kind in ("gradients", "activations", "tokens")}
    rings = ranks.transpose(1, 0, 2).reshape(stages, -1)
    members = rings.shape[1]
    found["gradients"][rings, np.roll(rings, -1, axis=1)] = 2 * (members - 1) / members * gradients
    earlier, later = ranks[:, :-1], ranks[:, 1:]
    found["activations"][earlier, later] = found["activations"][later, earlier] = activations
    found["tokens"][ranks[..., np.newaxis], ranks[..., np.newaxis, :]] = 4 * tokens / sharers
    np.fill_diagonal(found["tokens"], 0)
    return found
