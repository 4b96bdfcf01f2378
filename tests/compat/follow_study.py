"""With one rank per node, check that an all-reduce plan follows each bracket of $HPCDIST_SELECTION."""

import json
import os
from pathlib import Path

import numpy as np
from mpi4py import MPI

import hpcdist

comm = MPI.COMM_WORLD
table = os.environ["HPCDIST_SELECTION"]
(rule,) = [rule for rule in json.loads(Path(table).read_text())["rules"] if rule["size"] == rule["nodes"] == comm.size]

for bracket in rule["choose"]:
    x = np.ones((bracket["max_bytes"] or 1 << 16) // 4, np.float32)
    plan = hpcdist.plan(comm, x)
    plan()
    assert (x == comm.size).all()
    assert plan.algorithm.split()[0] == bracket["algorithm"], plan.why
    assert table in plan.why, plan.why
    plan.close()
