"""Integrate the Allen-Cahn equation with pySDC, one collocation node per rank. `make bench-dropin` times this."""

from __future__ import annotations

import numpy as np

SHAPE, STEP, STEPS = (128, 128), 1e-4, 200


def main() -> None:
    """Let a circle shrink, and print a checksum of the final field."""
    from mpi4py import MPI
    from pySDC.implementations.controller_classes.controller_nonMPI import controller_nonMPI
    from pySDC.implementations.problem_classes.AllenCahn_2D_FFT import allencahn2d_imex
    from pySDC.implementations.sweeper_classes.imex_1st_order_MPI import imex_1st_order_MPI

    comm = MPI.COMM_WORLD
    sweeper = {"comm": comm, "num_nodes": comm.size, "quad_type": "RADAU-RIGHT", "QI": "MIN-SR-S", "QE": "PIC"}
    description = {
        "problem_class": allencahn2d_imex,
        "problem_params": {"nvars": SHAPE, "nu": 2, "eps": 0.04, "radius": 0.25},
        "sweeper_class": imex_1st_order_MPI,
        "sweeper_params": sweeper,
        "level_params": {"dt": STEP, "restol": 1e-8},
        "step_params": {"maxiter": 50},
    }
    controller = controller_nonMPI(num_procs=1, controller_params={"logger_level": 30}, description=description)
    initial = controller.MS[0].levels[0].prob.u_exact(0.0)
    final, _ = controller.run(u0=initial, t0=0.0, Tend=STEPS * STEP)
    if comm.rank == 0:
        print(f"{STEPS} steps, checksum {float(np.linalg.norm(final))!r}")


if __name__ == "__main__":
    main()
