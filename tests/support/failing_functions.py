"""All-reduce functions that fail, hang, or use the wrong communicator, and correct ones that only seem to."""

import time
from collections import Counter

import numpy as np
from mpi4py import MPI

from support.own_allreduce import right

FAILING = f"explicit:{__file__}:"
WORLD = MPI.COMM_WORLD
CALLS = Counter()


def refuses_small_buffers(comm, buffer):
    assert buffer.size > 100
    right(comm, buffer)


def fails_later(comm, buffer):
    CALLS[comm.handle, buffer.size] += 1
    if CALLS[comm.handle, buffer.size] % 7 == 0:
        raise ValueError("the seventh call")
    right(comm, buffer)


def fails_on_the_last_rank_afterwards(comm, buffer):
    right(comm, buffer)
    assert comm.rank < comm.size - 1


def leaves_rank_0_waiting(comm, buffer):
    assert comm.rank == 0 or buffer.size < 1000
    comm.Allreduce(MPI.IN_PLACE, buffer)


def deadlocks_when_large(comm, buffer):
    comm.Allreduce(MPI.IN_PLACE, buffer)
    if buffer.size > 1000 and comm.rank == 0:
        comm.irecv(source=1).wait()  # never sent


def averages(comm, buffer):
    right(comm, buffer)
    buffer /= comm.size


def does_nothing(comm, buffer):
    pass


def spoils_a_slice(comm, buffer):
    right(comm, buffer)
    if comm.rank == 1:
        buffer[3:7] += 1


def on_a_global_world(comm, buffer):
    WORLD.Allreduce(MPI.IN_PLACE, buffer)


def on_a_default_world(comm, buffer, barrier=WORLD.Barrier):
    right(comm, buffer)
    barrier()


def passes_the_world_on(comm, buffer):
    right(MPI.COMM_WORLD, buffer)


def reads_the_world(comm, buffer):
    assert WORLD.Get_rank() < WORLD.size
    _ = WORLD.Barrier() if buffer is None else None
    right(comm, buffer)


def sleeps_once(comm, buffer):
    CALLS["sleeps"] += 1
    if CALLS["sleeps"] == 1:
        time.sleep(6)
    right(comm, buffer)


def repeats_one_call(comm, buffer):
    """Rank 1 stays in one call, while rank 0 is nearly always on one line, but in many calls."""
    CALLS["repeats"] += 1
    end = time.monotonic() + 6 * (CALLS["repeats"] == 1 and comm.rank == 0)
    sent, received = np.zeros((2, 1 << 20))
    while time.monotonic() < end:
        comm.Sendrecv(sent, 0, recvbuf=received, source=0)
    comm.Allreduce(MPI.IN_PLACE, buffer)


def polls_for_ever(comm, buffer):
    comm.Allreduce(MPI.IN_PLACE, buffer)
    if buffer.size > 1000 and comm.rank == 1:
        request = comm.irecv(source=0)
        while not request.Test():  # in vain
            pass
