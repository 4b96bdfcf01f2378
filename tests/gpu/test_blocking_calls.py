"""Every blocking collective, dtype and kind of array in device memory gives the result that it gives in host memory."""

import logging
import random

import cuda_emulation
import gpus
import numpy as np
import pytest
from gpus import cupy
from mpi4py import MPI
from support import canonical
from support.collective_cases import assert_same_error

import hpcdist
from hpcdist.collectives.call import blocking
from hpcdist.collectives.plan.plan import Collective
from hpcdist.device import cuda_aware, paths
from hpcdist.device.cuda_streams import CudaStream
from hpcdist.device.transfers import downloader
from hpcdist.kernels.reduce import HOST_DTYPES, ops_for
from hpcdist.transport import mpi as transports
from hpcdist.util import notes

pytestmark = pytest.mark.mpi

RANK, SIZE = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size
sample = pytest.mark.gpu_sample


def numbers(count, dtype="float32", seed=0):
    """Return this rank's random values. Products of the complex ones are exact."""
    random, dtype = np.random.default_rng([RANK, seed]), HOST_DTYPES[dtype]
    if dtype.kind in "iu":
        return random.integers(np.iinfo(dtype).min, np.iinfo(dtype).max, count, dtype) * (random.random(count) < 0.8)
    if dtype.kind == "c":
        return (random.integers(-9, 9, count) + 1j * random.integers(-9, 9, count)).astype(dtype)
    return (random.random(count) < 0.5 if dtype.kind == "b" else random.normal(size=count)).astype(dtype)


class Interface:
    """Another library's array with the CUDA array interface."""

    def __init__(self, array):
        self.array, self.__cuda_array_interface__ = array, array.__cuda_array_interface__


class Capsule:
    """Another library's array with DLPack."""

    def __init__(self, array):
        self.array, self.__dlpack__, self.__dlpack_device__ = array, array.__dlpack__, array.__dlpack_device__


def assert_same(found, wanted):
    assert found.dtype == wanted.dtype
    np.testing.assert_array_equal(gpus.peek(found).view(np.uint8), np.ascontiguousarray(wanted).view(np.uint8))


def test_reproducible_reductions_have_the_bits_of_the_reference(comm, memory):
    for seed in range(20):
        canonical.check_drawn(comm, random.Random(seed), 3000, put=cupy.asarray, get=gpus.peek)


@pytest.mark.parametrize(
    "dtype", [pytest.param(name, marks=[sample] * (name in ("float32", "bfloat16"))) for name in HOST_DTYPES]
)
def test_allreduce_matches_the_host_bitwise_for_every_operator(comm, memory, dtype):
    for op in ops_for(HOST_DTYPES[dtype]):
        for algorithm in ("ring", "halving_doubling", "binary_blocks"):
            for count in (0, 1, 301):
                values = numbers(count, dtype)
                there = gpus.put(values)
                hpcdist.allreduce(comm, there, op, algorithm)
                assert_same(there, hpcdist.allreduce(comm, values, op, algorithm))


def calls(comm, counts):
    """Yield (function of (buffer, out), length of buffer, length of out) for each form of each collective."""
    total, own = sum(counts or [3] * SIZE), (counts or [3] * SIZE)[RANK]
    root, how = SIZE - 1, {"counts": counts}
    yield lambda x, out: hpcdist.allreduce(comm, x, out=out), total, total
    yield lambda x, out: hpcdist.reduce_scatter(comm, x, "avg", out=out, **how), total, own
    yield lambda x, out: out.__setitem__(..., hpcdist.reduce_scatter(comm, x.copy(), **how)), total, own
    yield lambda x, out: hpcdist.allgather(comm, x, out=out, **how), own, total
    yield lambda x, out: hpcdist.allgather(comm, x, **how), total, 0
    yield lambda x, out: hpcdist.bcast(comm, x, root), total, 0
    yield lambda x, out: hpcdist.bcast(comm, x, root, out=out), total, total
    yield lambda x, out: hpcdist.reduce(comm, x, root=root), total, 0
    yield lambda x, out: hpcdist.reduce(comm, x, root=root, out=out), total, total
    yield lambda x, out: hpcdist.gather(comm, x, out if root == RANK else None, root, **how), own, total
    yield lambda x, out: hpcdist.scatter(comm, x if root == RANK else None, out, root, **how), total, own
    out_counts = counts and [own] * SIZE
    yield lambda x, out: hpcdist.alltoall(comm, x, out, out_counts=out_counts, **how), total, own * SIZE


@sample
@pytest.mark.parametrize("counts", [None, [(5, 0, 700, 1)[rank % 4] for rank in range(SIZE)]], ids=["equal", "unequal"])
def test_every_collective_matches_the_host_on_temporaries(comm, memory, counts):
    for seed, (call, length, out_length) in enumerate([*calls(comm, counts)] * 2):
        arrays = [numbers(each, "int32", seed) for each in (length, out_length)]
        there = [gpus.put(each) for each in arrays]
        call(*there)
        call(*arrays)
        for found, wanted in zip(there, arrays, strict=True):
            np.testing.assert_array_equal(found.get(), wanted)


@sample
@pytest.mark.parametrize("wrap", [Interface, Capsule])
def test_arrays_of_other_libraries_are_reduced_in_place(comm, memory, wrap):
    array = wrap(cupy.full(5, RANK + 1, np.float32))
    assert hpcdist.allreduce(comm, array) is array
    plan = hpcdist.plan(comm, array)
    plan()
    assert array.array.tolist() == [SIZE * SIZE * (SIZE + 1) / 2] * 5
    assert plan.path == memory.path
    plan.close()


def test_strided_arrays_and_unshareable_memory_take_the_requested_path(comm, memory):
    values = numbers(24, "int32").reshape(4, 6)
    there, out = gpus.pooled(24, "int32").reshape(4, 6), gpus.put(np.zeros((3, 4), np.int32))
    there[...] = gpus.put(values)
    hpcdist.allreduce(comm, there[:, ::2], out=out.T)
    hpcdist.allreduce(comm, there[:, ::2])
    hpcdist.allreduce(comm, values[:, ::2])
    assert_same(there, values)
    assert_same(out, values[:, ::2].T)


@sample
def test_uint16_is_an_integer_in_every_reducing_call(comm, memory):
    values = np.tile(np.array([5, 1000, 7000], np.uint16), SIZE)
    sums = (values * SIZE).tolist()
    for given in (lambda x: x, lambda x: x, Interface, Capsule, lambda x: [x], lambda x: {"counts": x}):
        there = gpus.put(values)
        hpcdist.allreduce(comm, given(there))  # the second call repeats the first
        assert there.tolist() == sums
    there = gpus.put(values)
    with hpcdist.plan(comm, there) as plan:
        plan()
    assert there.tolist() == sums
    assert hpcdist.reduce_scatter(comm, gpus.put(values)).tolist() == sums[:3]
    reduced = hpcdist.reduce(comm, gpus.put(values), root=0)
    assert RANK != 0 or reduced.tolist() == sums


@sample
@pytest.mark.parametrize("op", ["sum", "avg", "max"])
def test_uint16_arrays_and_lists_of_them_give_the_results_of_numpy(comm, memory, op):
    rows = np.array([[5, 1000, 7000, 40_000 + rank] for rank in range(SIZE)], np.uint16)  # the last has the sign bit
    wanted = {"sum": rows.sum(0, np.uint16), "avg": rows.sum(0) // SIZE, "max": rows.max(0)}[op].tolist()
    for put in (np.copy, gpus.put):
        alone, *listed = (put(rows[RANK]) for _ in range(3))
        hpcdist.allreduce(comm, alone, op=op)
        hpcdist.allreduce(comm, listed, op=op)
        assert [array.tolist() for array in (alone, *listed)] == 3 * [wanted]


def test_drop_in_sums_uint16_as_integers(comm):
    if not gpus.IS_AWARE:
        pytest.skip("the drop-in passes device arrays to the MPI library")
    integers = gpus.put(np.array([1000, 9000], np.uint16))
    hpcdist.wrap(comm).Allreduce(MPI.IN_PLACE, integers)
    assert integers.tolist() == [1000 * SIZE, 9000 * SIZE]


@sample
def test_stream_selected_with_use_stays_current(comm, memory):
    arrays = [gpus.put(np.zeros(1000, np.float16)) for _ in range(2)]
    plans = [hpcdist.plan(comm, each, op="avg", algorithm="ring") for each in arrays]
    mine = cupy.cuda.Stream(non_blocking=True).use()
    try:
        gpus.slow(gpus.GPU.current(), 0.02)
        for array, plan in zip(arrays, plans, strict=True):
            array.fill(8)
            plan.start()
        for plan in plans:
            plan.wait()
        assert cupy.cuda.get_current_stream() is mine
    finally:
        cupy.cuda.Stream.null.use()
    assert [each.get().tolist() for each in arrays] == [[8] * 1000] * 2


@sample
@pytest.mark.mpi(min_size=2)
def test_repeated_allreduce_skips_validation(comm, monkeypatch):
    for _ in range(2):
        hpcdist.allreduce(comm, gpus.put(np.ones(8, np.float32)))
    monkeypatch.setattr(blocking, "validated", None)
    assert hpcdist.allreduce(comm, gpus.put(np.ones(8, np.float32))).tolist() == [SIZE] * 8


@sample
@pytest.mark.mpi(min_size=2)
def test_first_call_may_be_on_device_memory_across_unequal_nodes(comm, monkeypatch):
    transports.transport_of(MPI.COMM_WORLD)  # so that later tests find its real nodes
    monkeypatch.setattr(transports, "node_of", lambda whole: whole.Split(int(whole.rank > 0)))
    monkeypatch.delenv(paths.ENVIRONMENT, raising=False)
    monkeypatch.setenv(cuda_aware.ENVIRONMENT, "0")
    x = gpus.put(np.ones(8, np.float32))
    for op in ("sum", "max"):
        hpcdist.allreduce(comm, x, op)
    assert len(set(transports.transport_of(comm).topology)) == 2
    assert x.tolist() == [SIZE] * 8
    assert_same_error(lambda: hpcdist.allreduce(comm, x, "max" if RANK else "sum"), "op='max'", "op='sum'")


@sample
@cuda_emulation.only
@pytest.mark.mpi(min_size=2)
@gpus.needs_two_gpus
@pytest.mark.usefixtures("selects_other_gpus")
def test_ranks_that_share_a_gpu_while_others_are_idle_get_one_warning(comm, caplog):
    notes.forget()
    with caplog.at_level(logging.WARNING), cupy.cuda.Device(0):
        for count in (1, 2):
            hpcdist.bcast(comm, cupy.zeros(count))
    assert ["call hpcdist.select_gpu()" in each for each in caplog.messages].count(True) == (RANK == 0)
    assert hpcdist.select_gpu() == cupy.cuda.Device().id == gpus.GPU.number


@sample
def test_a_plan_that_one_rank_cannot_bind_fails_on_all_and_can_be_retried(comm, memory, monkeypatch):
    hpcdist.allreduce(comm, gpus.put(np.ones(5000, np.float32)), algorithm="ring")
    x = gpus.put(np.ones(300, np.float32))
    with monkeypatch.context() as patch:
        if RANK == SIZE - 1:
            patch.setattr(Collective, "bound", lambda *_: 1 / 0)
        with pytest.raises(hpcdist.AgreedError, match=f"rank {SIZE - 1}: the buffers cannot be bound"):
            hpcdist.allreduce(comm, x, algorithm="ring")
    hpcdist.allreduce(comm, x, algorithm="ring")
    assert x.tolist() == [SIZE] * 300


@sample
@pytest.mark.mpi(min_size=2)
def test_any_stream_may_read_the_result_of_a_first_and_a_repeated_allreduce(comm, memory, monkeypatch):
    copy = CudaStream.copy

    def late_copy(stream, target, source):
        gpus.slow(stream, 0.05)
        copy(stream, target, source)

    monkeypatch.setattr(CudaStream, "copy", late_copy)
    for _ in range(3):
        x = gpus.put(np.ones(8, np.float32))
        hpcdist.allreduce(comm, x)
        assert gpus.peek(x).tolist() == [SIZE] * 8


@sample
def test_a_download_waits_for_a_late_stream():
    x = cupy.zeros(3)
    download = downloader(x)
    for value in (1, 2):
        x.fill(value)
        gpus.slow(gpus.GPU.current())
        assert download().tolist() == [value] * 3


def test_a_summed_loss_is_reduced(comm):
    for _ in range(2):  # the second call takes the cached entry
        loss = cupy.ones(3, np.float32).sum()
        assert hpcdist.allreduce(comm, float(loss)) == 3 * SIZE
        assert float(hpcdist.allreduce(comm, loss)) == 3 * SIZE
