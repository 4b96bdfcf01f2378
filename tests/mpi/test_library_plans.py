"""The algorithm "mpi" on host arrays: which call a plan makes, and what a caller learns if it cannot run."""

import logging
import threading

import numpy as np
import pytest
from mpi4py import MPI

import hpcdist
from hpcdist.collectives.agree.arguments import Arguments, validated_for_plan
from hpcdist.collectives.run.library import host as library
from hpcdist.errors import ArgumentError
from hpcdist.transport.mpi import transport_of
from hpcdist.util import notes

pytestmark = pytest.mark.mpi(min_size=2)
KIB = 1 << 10


@pytest.fixture(params=[False, True], ids=["blocking", "nonblocking"])
def nonblocking(request, monkeypatch):
    monkeypatch.setattr(library, "is_as_fast_nonblocking", lambda *_: request.param)
    monkeypatch.setattr(library, "OPEN_MPI_LEAST_RANKS", 2)
    return request.param


@pytest.mark.parametrize(
    ("vendor", "collective", "topology", "nbytes", "is_as_fast"),
    [
        ("Open MPI", "allreduce", range(4), 64 * KIB, True),
        ("Open MPI", "allreduce", range(3), 1024 * KIB, False),
        ("Open MPI", "allreduce", range(6), 63 * KIB, False),
        ("Open MPI", "allreduce", [0, 0, 1, 1], 1024 * KIB, False),
        ("MPICH", "allreduce", range(2), 4, True),
        ("MPICH", "reduce_scatter", range(6), 1024 * KIB, False),
        ("Intel MPI", "allreduce", range(4), 1024 * KIB, False),
        ("Open MPI", "bcast", range(4), 64 * KIB, True),
        ("Open MPI", "reduce", range(4), 64, True),
        ("MPICH", "gather", range(4), 65 * KIB, False),
    ],
)
def test_a_plan_is_nonblocking_only_where_that_is_as_fast(
    monkeypatch, vendor, collective, topology, nbytes, is_as_fast
):
    monkeypatch.setattr(MPI, "get_vendor", lambda: (vendor, (5, 0, 0)))
    assert library.is_as_fast_nonblocking(collective, topology, nbytes) == is_as_fast


@pytest.mark.parametrize(("vendor", "has_send_buffer"), [("Open MPI", True), ("MPICH", False)])
def test_only_open_mpi_gets_a_send_buffer(comm, monkeypatch, vendor, has_send_buffer):
    sent = []

    class Spy(MPI.Intracomm):
        def Iallreduce(self, source, *rest):
            sent.append(source)
            return super().Iallreduce(source, *rest)

    monkeypatch.setattr(MPI, "get_vendor", lambda: (vendor, (5, 0, 0)))
    monkeypatch.setattr(library, "OPEN_MPI_LEAST_RANKS", 2)
    values = np.ones(16 * KIB, np.float32)
    library.LibraryRun(Spy(comm), validated_for_plan(Arguments("allreduce", values, None), transport_of(comm)))()
    assert [source is not MPI.IN_PLACE for source in sent] == [has_send_buffer]
    assert set(values) == {comm.size}


@pytest.mark.parametrize("count", [3, 20 * KIB])
@pytest.mark.parametrize("has_out", [False, True])
def test_some_ranks_may_block_while_others_poll(comm, nonblocking, count, has_out):
    values = np.empty(count, np.float32)
    out = np.empty_like(values) if has_out else None
    with hpcdist.plan(comm, values, out, algorithm="mpi") as plan:
        assert ("MPI_Iallreduce" in plan.describe()) == nonblocking
        for number in range(3):
            values[:] = np.arange(count) + number
            way = (comm.rank + number) % 3
            plan.start() if way else plan()
            while way == 1 and not plan.test():
                pass
            plan.wait()
            np.testing.assert_array_equal(out if has_out else values, comm.size * (np.arange(count) + number))
    assert not has_out or values[0] == 2


@pytest.mark.parametrize("collective", ["allreduce", "reduce_scatter", "allgather"])
def test_the_thread_makes_no_blocking_call_before_all_ranks_have_arrived(comm, monkeypatch, collective):
    calls = []
    naps = threading.Semaphore(0)

    class CountedEvent(threading.Event):
        def wait(self, timeout):
            naps.release()
            return super().wait(timeout)

    call = library.LibraryCall.__call__
    monkeypatch.setattr(library.LibraryCall, "__call__", lambda self: calls.append(call(self)))
    monkeypatch.setattr(library, "is_as_fast_nonblocking", lambda *_: False)
    monkeypatch.setattr(library, "Event", CountedEvent)
    with hpcdist.plan(comm, np.ones(KIB * comm.size), algorithm="mpi", collective=collective) as plan:
        if comm.rank == 0:
            plan.start("calls")
            for _ in range(5):
                naps.acquire()
        comm.Barrier()
        if comm.rank:
            plan()
        while not plan.test():
            pass
    assert len(calls) == 1


def test_a_lone_bucket_needs_no_barrier(comm, monkeypatch):
    monkeypatch.setattr(library, "is_as_fast_nonblocking", lambda *_: False)
    parameters = {"w": np.zeros(KIB, np.float32)}
    with hpcdist.DistributedOptimizer(comm, parameters, "sgd", 1.0, algorithm="mpi", weight_decay=0) as optimizer:
        [plan] = optimizer._gradients.plans
        monkeypatch.setattr(plan.bound, "comm", None)  # only the barrier uses this attribute
        optimizer.step({"w": np.ones(KIB, np.float32)})
    assert set(parameters["w"]) == {-1}


@pytest.mark.usefixtures("nonblocking")
def test_plans_start_in_any_order_and_leave_no_thread(comm):
    before = set(threading.enumerate())
    arrays = [np.full(20 * KIB, number, np.float32) for number in range(4)]
    plans = [hpcdist.plan(comm, array, algorithm="mpi") for array in arrays]
    for number in np.roll(range(4), comm.rank):
        plans[number].start()
    for number in np.roll(range(4), -comm.rank):
        plans[number].wait()
    for plan in plans:
        plan.close()
    assert [set(array) for array in arrays] == [{number * comm.size} for number in range(4)]
    for thread in set(threading.enumerate()) - before:
        if "MPI call" in thread.name:
            thread.join()


@pytest.mark.parametrize(("condition", "blocks"), [("is tuned", True), ("lacks threads", False)])
def test_one_rank_decides_the_form_for_all(comm, monkeypatch, condition, blocks):
    monkeypatch.setattr(library, "is_as_fast_nonblocking", lambda *_: blocks)
    if comm.rank == 1 and condition == "is tuned":
        monkeypatch.setenv("MPIR_CVAR_ALLREDUCE_INTRA_ALGORITHM", "ring")
    elif comm.rank == 1:
        monkeypatch.setattr(MPI, "Query_thread", lambda: MPI.THREAD_FUNNELED)
    with hpcdist.plan(comm, np.ones(4), algorithm="mpi") as plan:
        assert isinstance(plan.bound, library.BlockingLibraryRun) == blocks


@pytest.mark.parametrize("shard", [False, True])
def test_the_buckets_of_an_optimizer_run_one_at_a_time(monkeypatch, nonblocking, shard):
    monkeypatch.setenv("HPCDIST_TOPOLOGY", "node=1")
    comm = MPI.COMM_WORLD.Dup()
    parameters = {f"w{number}": np.zeros(20 * KIB, np.float32) for number in range(3)}
    settings = {"weight_decay": 0, "bucket_bytes": 80 * KIB, "shard": shard}
    with hpcdist.DistributedOptimizer(comm, parameters, "sgd", 1.0, algorithm="mpi", **settings) as optimizer:
        plans = optimizer._gradients.plans
        assert [isinstance(plan.bound, library.BlockingLibraryRun) for plan in plans] == [not nonblocking] * 3
        if comm.rank:
            comm.Barrier()
        for name in reversed(parameters):
            optimizer.ready(name, np.ones(20 * KIB, np.float32))
        if comm.rank == 0:  # no bucket can have completed yet
            assert sum(plan.running for plan in plans) == 1
            comm.Barrier()
        optimizer.step()
        assert {value for array in parameters.values() for value in array} == {-1}
    comm.Free()


@pytest.fixture
def warnings(monkeypatch, caplog):
    notes.forget()
    caplog.set_level(logging.WARNING)
    return lambda: [message for message in caplog.messages if "is not used" in message]


def as_plan(comm, values, **options):
    hpcdist.plan(comm, values, **options).close()


@pytest.mark.parametrize(
    ("call", "algorithm", "options"),
    [
        (hpcdist.allreduce, "mpi", {"op": "avg"}),
        (hpcdist.allreduce, "nccl", {}),
        (hpcdist.reduce_scatter, "mpi", {"op": "max"}),
        (hpcdist.reduce, "mpi", {"op": "avg"}),
        (as_plan, "mpi", {"op": "avg"}),
        (as_plan, "mpi", {"codec": "float16"}),
        (as_plan, "nccl", {}),
    ],
)
def test_a_replaced_algorithm_is_reported_once(warnings, call, algorithm, options):
    comm = MPI.COMM_WORLD.Dup()
    for count in (6, 6, 60_000):
        call(comm, np.ones(count, np.float32), algorithm=algorithm, **options)
    assert [f'algorithm="{algorithm}"' in message for message in warnings()] == [True] * (comm.rank == 0)
    comm.Free()


def test_no_warning_accompanies_what_runs_or_is_refused(comm, warnings):
    for algorithm in ("mpi", "auto", "ring", "reproducible"):
        hpcdist.allreduce(comm, np.ones(7), algorithm=algorithm)
    with pytest.raises(ArgumentError, match="cannot be the baseline"):
        hpcdist.DistributedOptimizer(comm, {"w": np.zeros(3)}, "sgd", 1.0, algorithm="nccl")
    assert warnings() == []
