"""Jobs that need shared memory where the MPI library has little or none to give, or from several threads."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.long

START = """
import threading
import numpy as np
from mpi4py import MPI
import hpcdist
world = MPI.COMM_WORLD

def use(comm):
    x = np.ones(100)
    hpcdist.allreduce(comm, x, algorithm="shared")
    assert (x == comm.size).all()
    return comm
"""
SMALL_DEV_SHM = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=64m tmpfs /dev/shm && exec "$@"', "sh"]


def run(ranks, program, prefix=()):
    command = [*prefix, sys.executable, "-m", "hpcdist", "run", "-n", str(ranks), "--", sys.executable, "-c"]
    done = subprocess.run([*command, f"{START}{program}\nprint('ended')"], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout.count("ended")


@pytest.mark.compiled
def test_a_small_dev_shm_is_left_to_the_mpi_library():
    if subprocess.run([*SMALL_DEV_SHM, "true"], capture_output=True).returncode:
        pytest.skip("cannot mount a private /dev/shm here")
    program = """
comms = [use(world.Dup()) for _ in range(40)]
array = hpcdist.empty(40 << 20, "uint8", world)
array[:] = 1
hpcdist.allreduce(world, array, algorithm="shared")
assert (array == 2).all()
world.alltoall([bytes(1 << 20)] * 2)
"""
    assert run(2, program, SMALL_DEV_SHM) == 2


@pytest.mark.compiled
def test_shared_memory_needs_no_one_sided_component():
    assert run(2, "use(world)", ["env", "OMPI_MCA_osc=^sm"]) == 2


@pytest.mark.compiled
def test_a_job_exits_after_only_some_ranks_have_freed_a_communicator():
    program = """
pair = world.Split(0 if world.rank < 2 else MPI.UNDEFINED)
pair = pair and use(pair)
use(world)
if pair:
    pair.Free()
use(world.Dup())
"""
    assert run(3, program) == 3


@pytest.mark.compiled
def test_threads_make_their_first_calls_together():
    program = """
together, done = threading.Barrier(3), []
def work(comm):
    together.wait()
    done.append(use(comm))
for _ in range(5):
    threads = [threading.Thread(target=work, args=(world.Dup(),)) for _ in range(3)]
    [each.start() for each in threads]
    [each.join() for each in threads]
assert len(done) == 15
"""
    assert run(2, program) == 2
