"""Example: a replicated all-reduce keeps its full result when one rank of each group is killed.

hpcdist run -n 6 --survive -- python jobscripts/replicas.py
"""

import os
import signal

import numpy as np
from mpi4py import MPI

import hpcdist

world = hpcdist.Replicated(MPI.COMM_WORLD, replicas=3)
x = np.empty(1000)
total = world.plan(x, algorithm="binary_blocks")
for step in range(5):
    if step == 3 and MPI.COMM_WORLD.rank in (0, 3):  # one rank of each group
        os.kill(os.getpid(), signal.SIGKILL)
    x[:] = 10**world.group  # this group's input
    total()
    if MPI.COMM_WORLD.rank == 4:
        print(f"step {step}: sum {x[0]:g} over groups {world.groups}")
