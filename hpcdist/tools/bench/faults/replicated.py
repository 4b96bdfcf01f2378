"""MPI program of `hpcdist bench faults`: repeat a replicated all-reduce until the job is ended, and log each step."""

from __future__ import annotations

import itertools
import time

import numpy as np
from mpi4py import MPI

import hpcdist

COMPUTE = 0.02  # seconds per step


def main() -> None:
    """Append a line to `log.csv` after each all-reduce."""
    total = hpcdist.Replicated(MPI.COMM_WORLD).plan(np.zeros(100_000, np.float32), algorithm="ring")
    for step in itertools.count():
        if MPI.COMM_WORLD.rank == 0:
            with open("log.csv", "a") as log:
                print(step, file=log)
        time.sleep(COMPUTE)
        total()


if __name__ == "__main__":
    main()
