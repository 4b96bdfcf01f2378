"""Allocation of hpcdist.empty arrays: lifetime, invalid arguments and insufficient memory."""

import gc
import socket
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from shared_arrays import COMM, LAST, RANK, SIZE, comm, filled, waiting
from support.buffers import distinct
from support.descriptors import open_descriptors

import hpcdist
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.transport import node_memory, shared_memory
from hpcdist.transport.mpi import transport_of

__all__ = ["comm", "waiting"]  # fixtures

pytestmark = pytest.mark.mpi


def left(comm):
    """Return the number of live shared-memory allocations of `comm`."""
    return len(transport_of(comm).shared_pool.allocations)


# --- lifetime ---


def test_memory_is_released_once_no_rank_references_it(comm):
    array = hpcdist.empty(1000, "float64", comm)
    kept = array[10:20] if RANK == LAST else None
    array[:] = RANK
    hpcdist.allreduce(comm, array)  # the cached plan references the array
    del array
    assert hpcdist.release(comm) == 0
    if kept is not None:
        assert (kept == SIZE * LAST / 2).all()
    del kept
    assert hpcdist.release(comm) == 8192
    assert hpcdist.release(comm) == 0


def test_allocating_in_a_loop_does_not_leak(comm):
    first = hpcdist.empty(10, "int64", comm)
    first[:] = RANK
    for number in range(20):
        array = hpcdist.empty(100, "int64", comm)
        array[:] = RANK + number
        hpcdist.allreduce(comm, array)
        plan = hpcdist.plan(comm, array, op="max", algorithm="shared")
        plan()
        plan.close()
        assert array[0] == SIZE * LAST // 2 + SIZE * number
        assert left(comm) <= 6
    assert (first == RANK).all()


def test_plan_keeps_its_array_until_closed(comm):
    buffer = hpcdist.empty(1000, "int64", comm)
    plan = hpcdist.plan(comm, buffer, algorithm="shared")
    buffer[:] = 1
    del buffer
    assert hpcdist.release(comm) == 0
    plan()
    plan.close()
    with pytest.raises(RuntimeError, match="it was closed"):
        plan()
    assert hpcdist.release(comm) == 8192


def test_arrays_outlive_their_communicator_and_gc_is_not_collective(waiting):
    comm = COMM.Dup()
    array = hpcdist.empty(100, "int64", comm)
    plan = hpcdist.plan(comm, array, algorithm="shared")
    array[:] = 1
    plan()
    comm.Free()
    with pytest.raises(RuntimeError, match="it was closed"):
        plan()
    assert (array == SIZE).all()
    plan.close()
    if RANK == 0:
        del array, plan
        gc.collect()
    COMM.Barrier()


@pytest.mark.parametrize("op", ["sum", "avg"])
def test_closed_message_plan_releases_its_array(comm, op):
    array = hpcdist.empty(1000, "float64", comm)
    array[:] = RANK
    plan = hpcdist.plan(comm, array, algorithm="ring", op=op)
    plan()
    plan.close()
    del array
    assert hpcdist.release(comm) == 8192


@pytest.mark.parametrize("algorithm", ["shared", "ring"])
def test_arrays_of_blocking_calls_are_freed_with_the_communicator(waiting, algorithm):
    comm = COMM.Dup()
    array = hpcdist.empty(1000, "float64", comm)
    array[:] = RANK
    hpcdist.allreduce(comm, array, algorithm=algorithm)
    shared_pool = transport_of(comm).shared_pool
    del array
    comm.Free()
    assert shared_pool.allocations == []


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["line", "bcast", "plan", "plan of messages", "kept plan", "empty", "plan of empty"])
def test_freeing_a_communicator_releases_all_its_resources(waiting, kind):
    x, kept = np.ones(20_000, np.float32), []
    for _ in range(3):
        comm = COMM.Dup()
        transport = transport_of(comm)
        y = hpcdist.empty(5000, np.float32, comm) if "empty" in kind else x
        y[:] = 1
        if kind == "bcast":
            hpcdist.bcast(comm, y)
        elif kind in ("line", "empty"):
            hpcdist.allreduce(comm, y)
        else:
            plan = hpcdist.plan(comm, y, algorithm="ring" if kind == "plan of messages" else "auto")
            plan()
            kept += [plan] if kind == "kept plan" else []
            del plan
        del y
        shared_pool = transport.shared_pool
        comm.Free()
        assert transport.freed
        assert not any(plan.bound.requests for plan in kept)
        assert not transport.on_free
        assert shared_pool is None or shared_pool.allocations == []


def test_running_plan_cannot_be_closed(comm):
    buffer = hpcdist.empty(100, "int64", comm)
    buffer[:] = 1
    plan = hpcdist.plan(comm, buffer, algorithm="shared")
    started = SIZE > 1 and RANK == LAST
    if started:
        plan.start()
    if SIZE > 1:
        with pytest.raises(AgreedError, match=f"rank {LAST}: the plan is still running"):
            plan.close()
    plan.wait() if started else plan()
    plan.close()
    plan.close()
    assert (buffer == SIZE).all()


def test_tag_can_be_reused_by_another_plan(comm):
    values = distinct(SIZE, 500, "int64")
    for turn in range(5):
        buffer = filled(comm, values)
        plan = hpcdist.plan(comm, buffer, algorithm="ring" if turn % 2 else "shared")
        for _ in range(turn + 1):
            buffer[:] = values[RANK]
            plan()
            np.testing.assert_array_equal(buffer, values.sum(axis=0))
        plan.close()


def test_plans_can_outnumber_the_flags_of_one_page(comm, monkeypatch):
    monkeypatch.setattr(shared_memory, "SLOTS", 4)
    buffer = hpcdist.empty((12, 10), "int64", comm)
    plans = [hpcdist.plan(comm, part, algorithm="shared") for part in buffer]
    buffer[...] = 1
    for plan in plans[::-1]:
        plan()
    assert (buffer == SIZE).all()


# --- invalid arguments and insufficient memory ---


@pytest.mark.parametrize(
    ("shape", "dtype", "said"),
    [
        (-1, "float64", "negative size"),
        ((3, 2.5), "float64", "do not describe a valid array"),
        (3, "S3", "dtype |S3 is not supported; choose from float64"),
        (3, "nonsense", "do not describe a valid array"),
    ],
)
def test_invalid_shape_or_dtype_is_rejected_on_all_ranks(comm, shape, dtype, said):
    with pytest.raises(ArgumentError, match=f"rank {LAST}: .*{said}"):
        hpcdist.empty(shape if RANK == LAST else 3, dtype if RANK == LAST else "float64", comm)
    assert hpcdist.empty(3, "float64", comm).shape == (3,)


@pytest.mark.mpi(min_size=2)
def test_mismatched_sizes_raise_on_all_ranks(comm):
    with pytest.raises(ArgumentError, match=f"rank {LAST}: count=11"):
        hpcdist.empty(11 if RANK == LAST else 10, "float64", comm)


def test_insufficient_shared_memory_error_reports_the_sizes(comm, monkeypatch):
    hpcdist.empty(1, "float64", comm)
    before = left(comm)
    monkeypatch.setattr(node_memory, "available_memory", lambda: 3 << 20)
    with pytest.raises(AgreedError) as raised:
        hpcdist.empty(1 << 20, "float64", comm)
    text = str(raised.value)
    assert "an array of 8 MiB takes 8 MiB for each of" in text
    assert "3 MiB is available" in text
    assert comm.allgather(text) == [text] * SIZE
    monkeypatch.setattr(node_memory, "available_memory", lambda: (9 << 20) * SIZE)
    with pytest.raises(AgreedError, match="With a reserve for MPI"):
        hpcdist.empty(1 << 20, "float64", comm)
    assert left(comm) <= before


def fail_on_the_last_rank(patch, owner, name):
    def fail(*arguments):
        raise OSError("not permitted")

    if RANK == LAST:
        patch.setattr(owner, name, fail)


SOCKETS = SimpleNamespace(**vars(socket))  # the real module also serves the threads of the watchdog
FAILURES = [(node_memory, "SharedBlock"), (node_memory.SharedBlock, "populate"), (SOCKETS, "socket")]


@pytest.mark.parametrize(("owner", "name"), FAILURES, ids=[name for _, name in FAILURES])
def test_a_failure_on_one_rank_raises_on_all_or_falls_back_to_messages(comm, monkeypatch, owner, name):
    transport_of(comm)
    monkeypatch.setattr(node_memory, "socket", SOCKETS)
    with monkeypatch.context() as patch:
        fail_on_the_last_rank(patch, owner, name)
        with pytest.raises(AgreedError, match=f"rank {LAST}: shared memory for an array of 8 KiB cannot be set up"):
            hpcdist.empty(1024, "float64", comm)
        x = np.ones(5000)
        hpcdist.allreduce(comm, x)
        hpcdist.plan(comm, x)()
    assert (x == SIZE**2).all()
    assert left(comm) == 0
    assert hpcdist.empty(1024, "float64", comm).nbytes == 8192


def test_array_larger_than_the_memory_is_rejected(comm):
    with pytest.raises(AgreedError, match="of shared memory, but"):
        hpcdist.empty(1 << 45, "float64", comm)


def mappings():
    return Path("/proc/self/maps").read_text().count("/memfd:hpcdist")


@pytest.mark.mpi(min_size=2)
def test_communicators_are_freed_in_any_order_and_hold_bounded_memory(monkeypatch):
    gc.collect()
    taken = sum(each.nbytes for pool in shared_memory._POOLS for each in pool._bounce_buffers.values())
    monkeypatch.setattr(shared_memory, "BOUNCE_BUDGET", taken + (2 << 20))
    hpcdist.barrier(comms := COMM.Dup())  # opens what all communicators share
    comms.Free()
    before, descriptors = mappings(), open_descriptors()
    comms = [COMM.Dup() for _ in range(5)]
    for each in comms:
        x = np.ones(100)
        hpcdist.allreduce(each, x)
        assert (x == SIZE).all()
    assert mappings() <= before + 2
    assert open_descriptors() <= descriptors
    if RANK:
        COMM.recv(source=0)  # rank 0 has freed all of them by now
    for each in comms[:: 1 if RANK % 2 else -1]:
        each.Free()
    assert mappings() == before
    for other in range(1, SIZE) if RANK == 0 else ():
        COMM.send(None, other)


def test_an_array_of_a_freed_communicator_is_reduced_like_any_other(comm):
    other = COMM.Dup()
    array = hpcdist.empty(100_000, "int64", other)
    other.Free()
    array[:] = 1
    hpcdist.allreduce(comm, array)
    hpcdist.plan(comm, array)()
    assert (array == SIZE**2).all()
