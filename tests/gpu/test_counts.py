"""What collectives ask of CUDA, as counted by the emulation. None of this depends on timing."""

import gc
import os
import weakref
from functools import partial

import cuda_emulation
import gpus
import numpy as np
import pytest
from cuda_emulation import counters, counting
from gpus import cupy
from mpi4py import MPI

import hpcdist
from hpcdist.device.paths import STAGED
from hpcdist.transport.mpi import transport_of

pytestmark = [pytest.mark.mpi, pytest.mark.gpu_sample, cuda_emulation.only]

RANK, SIZE = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size
COUNT = 1 << 14
COSTLY = ("allocations", "device_synchronizations", "ipc_opens", "ipc_closes", "streams", "kernels_loaded")
PML = "OMPI_MCA_pml"
own_mappings = pytest.mark.skipif(os.environ.get(PML) == "ucx", reason="UCX keeps its own IPC mappings")


@pytest.fixture(autouse=True)
def no_garbage():
    """Keep the memory of earlier tests from being freed while a test counts."""
    gc.collect()
    gpus.GPU.trim()


def ones(count=COUNT):
    return cupy.ones(count, np.float32)


def launches_and_copies(call, *arguments, **options):
    """Return the cost of a call that has been made before."""
    call(*arguments, **options)
    with counting() as counted:
        call(*arguments, **options)
    return counted["launches"], counted["copies"]


@pytest.mark.parametrize("algorithm", ["auto", "ring", "halving_doubling", "binary_blocks"])
def test_repeated_allreduce_needs_nothing_new_and_only_staging_copies_to_the_host(comm, memory, algorithm):
    plan = hpcdist.plan(comm, ones(), algorithm=algorithm)
    for call in (plan, lambda: hpcdist.allreduce(comm, ones(), algorithm=algorithm)):
        call()
        with counting() as counted:
            for _ in range(5):
                call()
        assert {name: counted[name] for name in COSTLY if counted[name]} == {}
        assert bool(counted["bytes_to_host"]) == (memory.path == STAGED and SIZE > 1)
    plan.close()


def test_a_thousand_calls_on_temporaries_leave_device_memory_flat(comm, memory):
    def call(number):
        array = ones(64 + number % 7)
        hpcdist.allreduce(comm, array)
        return weakref.ref(array)

    for number in range(14):
        call(number)
    with counting() as counted:
        alive = [reference for reference in map(call, range(1000)) if reference() is not None]
    assert (counted["device_bytes"], counted["pinned_bytes"], counted["ipc_opens"], alive) == (0, 0, 0, [])


@own_mappings
def test_new_counts_reuse_the_workspace_and_release_returns_it(comm, memory):
    arrays = [ones(COUNT - less) for less in range(80)]
    before = counters()
    for _ in range(2):
        hpcdist.allreduce(comm, arrays[0])
    with counting() as counted:
        for array in arrays:
            hpcdist.allreduce(comm, array)
    assert {name: counted[name] for name in COSTLY if counted[name]} == {}
    hpcdist.release(comm)
    assert counters()["device_bytes"] <= before["device_bytes"]
    assert counters()["freed_while_mapped"] == before["freed_while_mapped"]


def test_a_new_count_needs_no_exchange_of_arguments_and_no_ipc_mapping(comm, memory, monkeypatch):
    def calls(count):
        hpcdist.allreduce(comm, ones(count), algorithm="ring")
        hpcdist.bcast(comm, ones(count))
        hpcdist.alltoall(comm, ones(count * SIZE), ones(count * SIZE), counts=[count] * SIZE, out_counts=[count] * SIZE)

    for _ in range(2):
        calls(COUNT)
    with monkeypatch.context() as patched, counting() as counted:
        patched.setattr(transport_of(comm), "exchange", None)
        for count in range(1, 40):
            calls(count)
    assert (counted["ipc_opens"], counted["ipc_closes"]) == (0, 0)


@pytest.mark.parametrize("dtype", ["float32", "complex128"])
def test_a_list_or_dict_costs_two_launches_and_two_copies_more_than_one_array(comm, memory, dtype):
    cost = partial(launches_and_copies, hpcdist.allreduce, comm)
    values = np.arange(1200).astype(dtype)
    launches, copies = cost(gpus.put(values))
    for number in (3, 60):
        arrays = [gpus.put(part) for part in np.split(values, number)]
        results = [cupy.empty_like(array) for array in arrays]
        assert cost(arrays, out=results) == cost(dict(enumerate(arrays))) == (launches + 2, copies + 2)
        assert np.array_equal(np.concatenate([result.get() for result in results]), SIZE * values)
        assert np.array_equal(np.concatenate([array.get() for array in arrays]), SIZE**2 * values)


def test_only_the_strided_and_tied_arrays_of_a_list_are_copied_singly(comm, memory):
    def cost(number):
        tied = ones(8)
        arrays = [ones(6).reshape(2, 3).T, tied[:6], *(ones(600 // number) for _ in range(number)), tied[4:], ones(0)]
        with counting() as counted:
            hpcdist.allreduce(comm, arrays)
        assert all((array.get() == SIZE).all() for array in arrays)
        return counted["launches"], counted["copies"]

    cost(2)
    assert cost(3) == cost(60)


def test_a_strided_array_costs_two_launches_more_than_a_contiguous_one(comm, memory):
    launches, copies = launches_and_copies(hpcdist.allreduce, comm, ones(1200))
    values = np.arange(1200, dtype=np.float32).reshape(30, 40)
    strided = gpus.put(values).T
    assert launches_and_copies(hpcdist.allreduce, comm, strided) == (launches + 2, copies)
    assert np.array_equal(strided.get(), SIZE**2 * values.T)


def test_unequal_counts_cost_no_more_than_equal_ones(comm, memory):
    equal = launches_and_copies(hpcdist.alltoall, comm, ones(150 * SIZE), ones(150 * SIZE))
    table = 100 + np.arange(SIZE * SIZE).reshape(SIZE, SIZE)
    counts, out_counts = table[RANK].tolist(), table[:, RANK].tolist()
    array, out = RANK * ones(sum(counts)), ones(sum(out_counts))
    unequal = launches_and_copies(hpcdist.alltoall, comm, array, out, counts=counts, out_counts=out_counts)
    assert unequal == equal
    assert np.array_equal(out.get(), np.repeat(range(SIZE), out_counts))


def test_events_are_reused(comm, memory):
    plan = hpcdist.plan(comm, ones())
    with counting() as counted:
        for _ in range(100):
            plan()
    assert counted["events"] < 20
    plan.close()


def test_an_event_from_a_reference_cycle_can_be_reused():
    stream, cycle = gpus.GPU.stream(), []
    cycle += [cycle, *(stream.record() for _ in range(2000))]
    del cycle
    gc.collect()
    events = [stream.record() for _ in range(2000)]
    events[-1].wait()
    assert all(each.done() for each in events)


@own_mappings
def test_closing_a_plan_returns_its_memory(comm, memory, monkeypatch):
    array = gpus.put(np.ones(COUNT, np.float16))
    monkeypatch.setattr(gpus.GPU, "_pool", cupy.cuda.MemoryPool())  # a block in use may have room for the plan
    with counting() as counted:
        plan = hpcdist.plan(comm, array, op="avg", algorithm="ring")
        plan()
        plan.close()
        if gpus.IS_AWARE:  # the plan leaves the blocks that MPI has seen
            hpcdist.release(comm)
    assert counted["allocations"]
    assert (counted["device_bytes"], counted["freed_while_mapped"]) == (0, 0)
    assert counted["ipc_opens"] == counted["ipc_closes"]


@own_mappings
def test_array_of_a_dropped_plan_is_not_freed_while_another_rank_has_it_mapped(comm, memory):
    with counting() as counted:
        with cupy.cuda.using_allocator(None):
            plan = hpcdist.plan(comm, ones())
        plan()
        for rank in range(SIZE):
            if rank == RANK:
                del plan
                gc.collect()
            comm.Barrier()
        hpcdist.release(comm)
        gpus.GPU.trim()
    assert counted["freed_while_mapped"] == 0
    assert counted["device_bytes"] <= 0


@pytest.mark.parametrize("codec", ["blockwise8", "topk:0.01"])
def test_only_compressed_bytes_cross_to_the_host(comm, memory, codec):
    plan = hpcdist.plan(comm, ones(), algorithm="ring", codec=codec)
    with counting() as counted:
        plan()
    assert counted["bytes_to_host"] == (plan.payload if memory.path == STAGED else 0)
    assert plan.payload < 2 * 4 * COUNT / 3
    plan.close()
