"""Check that the timelines of real jobs name a rank that sleeps 20 ms in each step, and none in an even job.

hpcdist run -n N -- python -m soak.planted_timelines [numpy|cupy]
"""

import importlib
import itertools
import sys
import time
from functools import partial

from mpi4py import MPI
from support.timelines import assert_messages_of_schedule, recording

import hpcdist
from hpcdist.algorithms.custom import MAIN
from hpcdist.timeline.summary import late_rank

WORLD = MPI.COMM_WORLD
STEPS = 12


def main(library="numpy"):
    xp = importlib.import_module(library)
    wall = time.time_ns
    time.time_ns = lambda: wall() + (WORLD.rank * 5 % 7) * 10**9  # the hosts' clocks are seconds apart
    array = xp.zeros(10_007, "float32")
    found = []
    with recording(WORLD) as (comm, timeline):
        for number, name in enumerate(MAIN):
            plan = hpcdist.plan(comm, array, algorithm=name)
            timeline()
            plan()
            assert_messages_of_schedule(timeline(), name, array.size)
            call = partial(hpcdist.allreduce, comm, array, algorithm=name)
            for run, late in itertools.product((plan, call), (None, -number % comm.size)):
                for _ in range(STEPS):
                    time.sleep(0.025 if comm.rank == late else 0.005)
                    run()
                result = timeline()
                delays = result.events["end"][result.receives] - result.events["start"][result.sends]
                assert delays.min() >= 0
                found.append(late_rank(result) == late)
    if WORLD.rank == 0:
        print(f"{library}, {WORLD.size} ranks: {sum(found)} of {len(found)} verdicts are right")
    sys.exit(not all(found))


if __name__ == "__main__":
    main(*sys.argv[1:])
