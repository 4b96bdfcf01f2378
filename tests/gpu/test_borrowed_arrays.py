"""Blocking calls work in the caller's array where they may, keep none alive, and have the bits of plans."""

import gc
import weakref

import cuda_emulation
import gpus
import numpy as np
import pytest
from executor_support import RANK, SIZE, executor
from gpus import cupy

import hpcdist
from hpcdist.collectives.call import device_calls
from hpcdist.collectives.call.blocking import calls_of

__all__ = ["executor"]  # fixtures

pytestmark = [pytest.mark.mpi(min_size=2)]
sample = pytest.mark.gpu_sample
THREE = ["ring", "halving_doubling", "binary_blocks"]


def noise(count, dtype=np.float32):
    return gpus.put(np.random.default_rng([RANK, count]).normal(size=count).astype(dtype))


def planned(comm, array, collective="allreduce", **options):
    """Return the bytes that a plan leaves in a copy of `array`."""
    copy = array.copy()
    plan = hpcdist.plan(comm, copy, collective=collective, **options)
    plan()
    plan.close()
    return copy.get().tobytes()


@sample
@cuda_emulation.only
@pytest.mark.parametrize("collective", ["allreduce", "reduce_scatter", "allgather", "bcast"])
def test_a_call_copies_no_more_than_its_plan_except_on_peer(comm, memory, collective):
    array = noise(1000 * SIZE)
    plan = hpcdist.plan(comm, array, collective=collective, algorithm="ring")
    with cuda_emulation.counting() as in_plan:
        plan()
    plan.close()
    getattr(hpcdist, collective)(comm, array, algorithm="ring")
    with cuda_emulation.counting() as in_call:
        getattr(hpcdist, collective)(comm, array, algorithm="ring")
    assert (in_call["copies"] > in_plan["copies"]) == (memory.path == "peer")


@sample
@pytest.mark.parametrize("algorithm", ["auto", "ring"])
def test_a_call_keeps_no_array_alive_and_stays_within_it(comm, memory, executor, algorithm):
    gc.disable()
    try:
        for count in (1000, 1000, 990, 1001):
            whole, out = cupy.full(count + 2, RANK + 1, np.float32), cupy.zeros(count + 2, np.float32)
            hpcdist.allreduce(comm, whole[1:-1], algorithm=algorithm, out=out[1:-1])
            hpcdist.allreduce(comm, whole[1:-1], "max", algorithm)
            assert out.tolist() == [0, *[SIZE * (SIZE + 1) / 2] * count, 0]
            assert whole.tolist() == [RANK + 1, *[SIZE] * count, RANK + 1]
            alive = [weakref.ref(whole), weakref.ref(out)]
            del whole, out
            assert [each() for each in alive] == [None, None]
    finally:
        gc.enable()


@sample
@pytest.mark.parametrize("kind", ["pooled", "managed", "strided"])
def test_one_rank_may_pass_memory_that_cannot_be_borrowed(comm, memory, executor, kind):
    wanted = planned(comm, noise(700), algorithm="ring")
    for turn in range(3):
        array = cupy.empty(700, np.float32)
        if turn % SIZE == RANK and kind == "managed":
            with cupy.cuda.using_allocator(cupy.cuda.malloc_managed):
                array = cupy.empty(700, np.float32)
        elif turn % SIZE == RANK:
            array = gpus.pooled(700, np.float32) if kind == "pooled" else cupy.empty(1400, np.float32)[::2]
        array[...] = noise(700)
        assert hpcdist.allreduce(comm, array, algorithm="ring").get().tobytes() == wanted


@pytest.mark.parametrize(
    ("dtype", "op"), [pytest.param("float32", "avg", marks=sample), ("float16", "avg"), ("float64", "sum")]
)
@pytest.mark.parametrize("algorithm", THREE)
def test_a_call_in_pieces_has_the_bits_of_a_plan(comm, memory, executor, monkeypatch, algorithm, dtype, op):
    monkeypatch.setattr(device_calls, "LARGEST_PIECE", 4096)
    for count in (4096 // np.dtype(dtype).itemsize + 1, 5003):
        array = noise(count, dtype)
        wanted = planned(comm, array, op=op, algorithm=algorithm)
        assert hpcdist.allreduce(comm, array, op, algorithm, out=cupy.empty_like(array)).get().tobytes() == wanted
        assert hpcdist.allreduce(comm, array, op, algorithm).get().tobytes() == wanted
    assert calls_of(comm).on_device._workspace.data.size <= 4096


@pytest.mark.parametrize("algorithm", ["ring", "tree"])
def test_a_reduce_in_pieces_has_the_bits_of_a_plan(comm, memory, executor, monkeypatch, algorithm):
    monkeypatch.setattr(device_calls, "LARGEST_PIECE", 4096)
    array = noise(5003)
    wanted = planned(comm, array, "reduce", algorithm=algorithm)
    hpcdist.reduce(comm, array, algorithm=algorithm)
    assert array.get().tobytes() == (noise(5003).get().tobytes() if RANK else wanted)


@pytest.mark.parametrize("algorithm", THREE)
def test_a_call_has_the_bits_of_the_explicit_algorithm(comm, known_awareness, monkeypatch, algorithm):
    if not gpus.IS_AWARE:
        pytest.skip("the explicit algorithms pass device arrays to the MPI library")
    monkeypatch.setattr(device_calls, "LARGEST_PIECE", 4096)
    for count in (1, 333, 5003):
        array, copy = noise(count), noise(count)
        hpcdist.explicit.allreduce(comm, copy, algorithm)
        assert hpcdist.allreduce(comm, array, algorithm=algorithm).get().tobytes() == copy.get().tobytes()
