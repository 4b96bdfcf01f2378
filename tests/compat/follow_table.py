"""On 2 ranks, run a plan at both ends of each bracket of $HPCDIST_SELECTION, and print its algorithm."""

import json
import os
from pathlib import Path

import numpy as np
from mpi4py import MPI

import hpcdist

comm = MPI.COMM_WORLD
table = os.environ["HPCDIST_SELECTION"]


def run_plan(collective, per_rank):
    x = np.ones(per_rank if collective in ("gather", "allgather") else 2 * per_rank, np.float32)
    out = np.zeros(per_rank if collective in ("scatter", "reduce_scatter") else 2 * per_rank, np.float32)
    plan = hpcdist.plan(comm, x, None if collective == "bcast" else out, collective=collective)
    plan()
    assert table in plan.why, plan.why
    if comm.rank == 0:
        assert collective == "bcast" or (out == (2 if "reduce" in collective else 1)).all(), collective
        print(plan.algorithm.split()[0])
    plan.close()


for rule in json.loads(Path(table).read_text())["rules"]:
    smallest = 1
    for bracket in rule["choose"]:
        largest = (bracket["max_bytes"] or 1 << 20) // 8
        for per_rank in (smallest, largest):
            run_plan(rule.get("collective", "allreduce"), per_rank)
        smallest = largest + 1
