"""The ranks of `latency_study`: time single all-reduces that all hosts start at the same moment."""

import json
import os
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial

import numpy as np
from mpi4py import MPI

import hpcdist
from hpcdist.mpi.cvars import Control, setting
from hpcdist.sweep.library import Mpich, OpenMpi

COMM = MPI.COMM_WORLD
THREE = "ring", "halving_doubling", "binary_blocks"
IN_PHASES = "ring", "segmented_ring", "rabenseifner"  # Open MPI's other algorithms send whole arrays
WHOLE_ARRAYS = 64 << 10  # bytes, up to which those are timed
ROUNDS = 3


def seconds(call):
    """Return the time from a common start until the last rank has its result. The hosts share one clock."""
    start = COMM.bcast(time.monotonic() + 0.015)
    while time.monotonic() < start:
        os.sched_yield()
    call()
    return COMM.allreduce(time.monotonic() - start, MPI.MAX)


def as_they_come(x):
    plans = {name: hpcdist.plan(COMM, x, algorithm=name) for name in THREE}
    return plans | {"auto": partial(hpcdist.allreduce, COMM, x), "default": partial(COMM.Allreduce, MPI.IN_PLACE, x)}


def partners(x: np.ndarray) -> dict[str, Callable[[], object]]:
    names = "auto", *THREE, "recursive_doubling", "circulant"
    plans = {name: hpcdist.plan(COMM, x, algorithm=name) for name in names}
    return {**plans, "call:auto": partial(hpcdist.allreduce, COMM, x)}


def forced_open_mpi(x):
    library = OpenMpi(COMM)
    names = [name for name in library.names if x.nbytes <= WHOLE_ARRAYS or name.partition(":")[2] in IN_PHASES]
    return {
        name: partial(library.forced(name, library.segments(name, ())[0]).comm.Allreduce, MPI.IN_PLACE, x)
        for name in names
        if name != "library:auto"
    }


def forced_mpich(x):
    forced = Mpich(COMM).forced("recursive_multiplying")
    radix = Control("MPIR_CVAR_ALLREDUCE_RECURSIVE_MULTIPLYING_KVAL")

    def call(value):
        with forced.chosen(), setting({radix: value}):
            COMM.Allreduce(MPI.IN_PLACE, x)

    calls = {
        f"mpich:radix {value}": partial(call, value) for value in sorted({2, 3, 4, 8, COMM.size}) if value <= COMM.size
    }
    return calls | {"auto under mpich": partial(hpcdist.allreduce, COMM, x)}


def main(cases, sizes):
    rows = []
    for nbytes in json.loads(sizes):
        x = np.empty(nbytes // 4, np.float32)
        calls = globals()[cases](x)
        for call in calls.values():
            x[:] = COMM.rank
            call()
            assert (x == sum(range(COMM.size))).all()
        x[:] = 0
        samples = defaultdict(list)
        for _ in range(ROUNDS):
            for name, call in calls.items():
                samples[name].append(seconds(call))
        rows += [
            [COMM.size, nbytes, name, *(round(1e3 * each, 2) for each in sorted(times))]
            for name, times in samples.items()
        ]
    if COMM.rank == 0:
        print("rows", json.dumps(rows))


if __name__ == "__main__":
    main(*sys.argv[1:])
