"""Example: average an array over all ranks with a chosen all-reduce algorithm.

hpcdist run -n 4 -- python jobscripts/average.py
srun --mpi=pmix python jobscripts/average.py
"""

import numpy as np
from mpi4py import MPI

import hpcdist

comm = MPI.COMM_WORLD
x = np.arange(6.0) + 100 * comm.rank  # different values on each rank
plan = hpcdist.plan(comm, x, algorithm="ring", op="avg")  # create the plan once
plan()  # run it any number of times
if comm.rank == 0:
    print(x, "by", plan.schedule.name, "in", len(plan.schedule.steps), "steps")
