"""Example: track the job's membership while a rank that hosts a quorum server is killed.

hpcdist run -n 5 --survive -- python jobscripts/quorum.py
"""

import os
import signal

from mpi4py import MPI

from hpcdist.faults.membership import join
from hpcdist.faults.quorum import Rules

comm = MPI.COMM_WORLD
world = join(comm, Rules(least=3, heartbeat=0.2, healthy=2))
for step in range(4):
    if step == 2 and comm.rank == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    quorum = world.next()
    if comm.rank == 4:
        print(f"quorum {quorum.number}, epoch {quorum.epoch}: ranks {quorum.ranks}")
