"""All-reduce functions as a user would write them, right and wrong."""

import time

import numpy as np
from mpi4py import MPI

from hpcdist import explicit

OWN = f"explicit:{__file__}:"


def right(comm, buffer):
    explicit.allreduce(comm, buffer, "binary_blocks")


def through_host(comm, buffer):
    host = buffer.get()
    right(comm, host)
    buffer.set(host)


through_host.stages = True


def returns_the_sum(comm, buffer):
    return comm.allreduce(buffer)


def multiplies(comm, buffer):
    buffer *= comm.size


def drops_the_remainder(comm, buffer):
    comm.Allreduce(MPI.IN_PLACE, buffer[: buffer.size - buffer.size % comm.size])


def starts_with_its_own(comm, buffer):
    buffer[:] = sum(np.roll(comm.allgather(buffer), comm.rank, axis=0))


def needs_a_power_of_two(comm, buffer):
    assert comm.size.bit_count() == 1
    right(comm, buffer)


def truncates(comm, buffer):
    whole = buffer.astype(np.int64)
    comm.Allreduce(MPI.IN_PLACE, whole)
    buffer[:] = whole


def drops_low_bits(comm, buffer):
    buffer[:] = (buffer.view(np.uint32) & 0xFFFFFF00).view(np.float32)
    right(comm, buffer)


def rounds_on_purpose(comm, buffer):
    step = max(float(abs(buffer).max()), 1e-30) / 127
    buffer[:] = np.round(buffer / step) * step
    right(comm, buffer)


def rounds_and_drops_the_remainder(comm, buffer):
    rounds_on_purpose(comm, buffer[: buffer.size // comm.size * comm.size])


def rounds_and_averages(comm, buffer):
    rounds_on_purpose(comm, buffer)
    buffer /= comm.size


def rounds_only_what_it_receives(comm, buffer):
    buffer += sum(each for rank, each in enumerate(comm.allgather(buffer.astype(np.float16))) if rank != comm.rank)


def truncates_on_purpose(comm, buffer):
    truncates(comm, buffer)


rounds_on_purpose.lossy = rounds_and_drops_the_remainder.lossy = rounds_and_averages.lossy = True
rounds_only_what_it_receives.lossy = truncates_on_purpose.lossy = True


def aborts_at_a_remainder(comm, buffer):
    if buffer.size % comm.size:
        comm.Abort(7)
    right(comm, buffer)


def hangs_at_a_remainder(comm, buffer):
    while buffer.size % comm.size:
        time.sleep(0.1)
    comm.Allreduce(MPI.IN_PLACE, buffer)


def truncates_on_the_host(comm, buffer):
    host = buffer.get()
    truncates(comm, host)
    buffer.set(host)


truncates_on_the_host.stages = True


def of_the_library(comm, buffer):
    comm.Allreduce(MPI.IN_PLACE, buffer)
