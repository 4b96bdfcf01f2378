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
    places = [Mesh.of(size, rank, stages, sharers) for rank in range(size)]
    found = {kind: np.zeros((size, size)) for kind in ("gradients", "activations", "tokens")}
    for rank, here in enumerate(places):
        same = [other for other, there in enumerate(places) if there.stage == here.stage]
        after = same[(same.index(rank) + 1) % len(same)]
        if after != rank:
            found["gradients"][rank, after] = 2 * (len(same) - 1) / len(same) * gradients
        for other in (rank - sharers, rank + sharers):  # the previous and the next stage
            if 0 <= other < size and places[other].copy == here.copy:
                found["activations"][rank, other] = activations
        for other in range(rank - here.sharer, rank - here.sharer + sharers):
            if other != rank:
                found["tokens"][rank, other] = 4 * tokens / sharers
    return found
