"""Example: an all-reduce continues on the surviving ranks after one rank is killed.

hpcdist run -n 4 --survive -- python jobscripts/survivors.py
"""

import os
import signal

import numpy as np
from mpi4py import MPI

import hpcdist

world = hpcdist.Resilient(MPI.COMM_WORLD)
x = np.empty(1000)
total = world.plan(x, algorithm="ring")
for step in range(5):
    if step == 3 and MPI.COMM_WORLD.rank == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    x[:] = MPI.COMM_WORLD.rank  # this rank's input
    total()
    if MPI.COMM_WORLD.rank == world.ranks[0]:
        print(f"step {step}: sum {x[0]:g} over ranks {world.ranks}")
