"""Restore an image from several blurred copies with PyLops-MPI's CGLS. `make bench-dropin` times this program.

The copies are split over the ranks, and every rank holds the whole image.
"""

from __future__ import annotations

import numpy as np

SHAPE, COPIES, KERNEL, ITERATIONS = (256, 256), 8, 15, 30


def main() -> None:
    """Solve the least-squares problem, and print a checksum of the solution."""
    import pylops
    import pylops_mpi
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    blurs = []
    for copy in range(comm.rank, COPIES, comm.size):
        x = np.arange(KERNEL) - KERNEL // 2
        kernel = np.outer(np.exp(-(x**2) / (1 + copy)), np.exp(-(x**2) / (COPIES - copy)))
        blurs.append(pylops.signalprocessing.Convolve2D(SHAPE, kernel / kernel.sum(), offset=(KERNEL // 2,) * 2))
    operator = pylops_mpi.MPIVStack(blurs)

    image = pylops_mpi.DistributedArray(SHAPE[0] * SHAPE[1], partition=pylops_mpi.Partition.BROADCAST)
    image[:] = np.random.default_rng(0).random(SHAPE).ravel()
    solution = pylops_mpi.cgls(operator, operator @ image, x0=image.zeros_like(), niter=ITERATIONS, tol=0.0)[0]
    error = float(np.linalg.norm(solution.asarray() - image.asarray()))
    if comm.rank == 0:
        print(f"{ITERATIONS} iterations, checksum {error!r}")


if __name__ == "__main__":
    main()
