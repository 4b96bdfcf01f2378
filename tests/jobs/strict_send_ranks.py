"""The ranks of test_strict_sends.py."""

import tracemalloc

import numpy as np
from mpi4py import MPI
from support.buffer_kinds import called_writable, checks, mapped_twice, values_of

import hpcdist
from hpcdist.transport.mpi import transport_of
from hpcdist.util.backoff import wait_until

WORLD = MPI.COMM_WORLD
MAPPED, _ = mapped_twice(values_of(WORLD.rank))
OUT = np.empty(MAPPED.shape, MAPPED.dtype)


def blocking_call(comm, buffer):
    hpcdist.allreduce(comm, buffer, out=OUT, algorithm="ring")


def dropin_call(comm, buffer):
    hpcdist.wrap(comm, always=True).Alltoall(buffer, OUT)


def awaited_plan(comm, buffer):
    hpcdist.plan(comm, buffer, OUT, algorithm="ring")()


def polled_plan(comm, buffer):
    plan = hpcdist.plan(comm, buffer, OUT, algorithm="ring")
    plan.start("calls")
    wait_until(plan.test)


def started_requests(comm, buffer):
    transport = transport_of(comm)
    tag = transport.take_tag()
    requests = [transport.receive(OUT, 1 - comm.rank, tag), transport.send(buffer, 1 - comm.rank, tag)]
    for request in requests:
        request.start()
    return requests


def awaited_requests(comm, buffer):
    for request in started_requests(comm, buffer):
        request.wait()
    assert np.array_equal(OUT, values_of(1 - comm.rank))


def polled_requests(comm, buffer):
    for request in started_requests(comm, buffer):
        wait_until(request.test)


def check_failed_send(call):
    """Both ranks' sends fail, so neither receive can complete."""
    comm = WORLD.Dup()
    call(comm, MAPPED)
    error_class = None
    try:
        call(comm, called_writable(MAPPED))
    except MPI.Exception as error:
        error_class = error.Get_error_class()
    assert error_class == MPI.ERR_TRUNCATE, call


def check_that_writable_input_is_not_copied():
    buffer = values_of(0)
    blocking_call(WORLD, buffer)
    tracemalloc.start()
    blocking_call(WORLD, buffer)
    assert tracemalloc.get_traced_memory()[1] < buffer.nbytes // 2
    tracemalloc.stop()


for name, check in checks(WORLD):
    print(name)
    check()
check_that_writable_input_is_not_copied()
if WORLD.size == 2:
    for call in blocking_call, dropin_call, awaited_plan, polled_plan, awaited_requests, polled_requests:
        print(call.__name__, flush=True)
        check_failed_send(call)
