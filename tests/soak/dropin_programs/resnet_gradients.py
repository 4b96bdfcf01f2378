"""A plain mpi4py script that all-reduces ResNet-50's 161 gradient tensors one by one, as fresh arrays.

It prints the median time of a step. Run it with and without `python -m hpcdist.dropin`; `make bench-dropin` does both.
"""

from __future__ import annotations

import numpy as np
from mpi4py import MPI

STEPS, WARMUP = 20, 2


def parameter_shapes() -> list[tuple[int, ...]]:
    """Return the shapes of ResNet-50's parameters (He et al., CVPR 2016): 25,557,032 numbers in all."""

    def convolution(out: int, into: int, kernel: int) -> list[tuple[int, ...]]:
        return [(out, into, kernel, kernel), (out,), (out,)]  # with the scale and shift of its batch normalization

    shapes, channels = convolution(64, 3, 7), 64
    for width, blocks in ((64, 3), (128, 4), (256, 6), (512, 3)):
        for block in range(blocks):
            shapes += convolution(width, channels, 1) + convolution(width, width, 3) + convolution(4 * width, width, 1)
            shapes += convolution(4 * width, channels, 1) if block == 0 else []
            channels = 4 * width
    return [*shapes, (1000, channels), (1000,)]


def main() -> None:
    """Time the steps. Each one scales every gradient into a new array and all-reduces it into another."""
    comm = MPI.COMM_WORLD
    luck = np.random.default_rng(comm.rank)
    gradients = [luck.standard_normal(shape, np.float32) for shape in reversed(parameter_shapes())]
    seconds, checksum = [], 0.0
    for _ in range(WARMUP + STEPS):
        comm.Barrier()
        began, checksum = MPI.Wtime(), 0.0
        for gradient in gradients:
            average = np.empty_like(gradient)
            comm.Allreduce(gradient / comm.size, average)
            checksum += float(average.flat[-1])
        seconds.append(comm.allreduce(MPI.Wtime() - began, MPI.MAX))
    if comm.rank == 0:
        print(f"{len(gradients)} tensors: {1e3 * np.median(seconds[WARMUP:]):.1f} ms per step, checksum {checksum:.4f}")


if __name__ == "__main__":
    main()
