"""Tests specific to device buffers, imported by the test directories whose `memory` fixture is device memory."""

import math
import os
import time
from fractions import Fraction

import numpy as np
import pytest

import hpcdist
from hpcdist import algorithms
from hpcdist.collectives.choose.decide import SEGMENTS
from hpcdist.collectives.choose.table import Bracket, Rule, Selection
from hpcdist.device import cuda_aware, paths, shared_streams
from hpcdist.device.paths import AUTO, AWARE, PEER, STAGED
from hpcdist.errors import AgreedError
from hpcdist.kernels.reduce import DTYPES, OPS
from hpcdist.mpi.library import libraries
from support.buffers import bits, bits_of_numbers, check, distinct
from support.collective_cases import COMM, LAST, RANK, SIZE, assert_same_bits, assert_same_error
from support.matrix import WHOLE

NEVER_DIRECT = {STAGED: "staged through host memory", AWARE: "this MPI is CUDA-aware (HPCDIST_CUDA_AWARE=1)"}


@pytest.fixture
def auto(monkeypatch, memory):
    """Leave the data path unset. MPI is known to be CUDA-aware only when the test runs on the aware path."""
    monkeypatch.delenv(paths.ENVIRONMENT)
    return AWARE if memory.path == AWARE else STAGED


@pytest.fixture
def unknown(monkeypatch, tmp_path):
    """Make it unknown whether MPI is CUDA-aware."""
    monkeypatch.delenv(cuda_aware.ENVIRONMENT)
    monkeypatch.setenv("XDG_CACHE_HOME", COMM.bcast(str(tmp_path)))


def same_everywhere(said):
    return COMM.allgather(said) == [said] * SIZE


def reduced(comm, memory, buffer, **how):
    """Run a plan on distinct values in `buffer`, check the result, and return the plan."""
    values = distinct(SIZE, buffer.size, "int64")
    memory.fill(buffer, values[RANK])
    plan = hpcdist.plan(comm, buffer, **how)
    plan()
    np.testing.assert_array_equal(memory.get(buffer), values.sum(axis=0))
    return plan


def test_progress_thread_completes_device_runs(comm, memory):
    values = distinct(SIZE, 30_000, "int64")
    for algorithm in ("ring", "auto"):
        buffer = memory.zeros(30_000, "int64")
        plan = hpcdist.plan(comm, buffer, algorithm=algorithm, segment_nbytes=8192)
        for _ in range(3):
            memory.fill(buffer, values[RANK])
            plan.start(progress="thread")
            while plan.running:
                time.sleep(0.001)
            np.testing.assert_array_equal(memory.get(buffer), values.sum(axis=0))
        plan.close()


# --- data path selection ---


def test_plan_reports_its_path_and_the_reason(comm, memory):
    plan = reduced(comm, memory, memory.zeros(1000, "int64"))
    assert (plan.path, plan.why_path) == (memory.path, f"HPCDIST_PATH={memory.path}")
    assert same_everywhere((plan.path, plan.why_path, plan.algorithm, plan.why))


def test_auto_selects_the_peer_path_and_shared_algorithm_on_one_node(comm, memory, auto):
    plan = reduced(comm, memory, memory.zeros(1000, "int64"))
    assert (plan.path, plan.why_path) == (PEER, "all ranks are on one node and can map each other's device memory")
    assert plan.algorithm == ("shared" if SIZE > 1 else plan.algorithm)


def test_path_argument_overrides_the_environment(comm, memory):
    plan = reduced(comm, memory, memory.zeros(1000, "int64"), path=STAGED, algorithm="ring")
    assert plan.path == STAGED
    assert plan.why_path == ("HPCDIST_PATH=staged" if memory.path == STAGED else "requested by the caller")


def test_unshareable_memory_is_staged_and_its_rank_is_reported(comm, memory, auto):
    buffer = memory.pooled(1000, "int64") if RANK == LAST else memory.zeros(1000, "int64")
    plan = reduced(comm, memory, buffer)
    assert plan.path == STAGED
    assert f"rank {LAST}: it" in plan.why_path
    assert same_everywhere((plan.path, plan.why_path))
    assert plan.algorithm in algorithms.ALLREDUCE
    assert hpcdist.plan(comm, memory.zeros(1000, "int64"), buffer).path == STAGED


@pytest.mark.usefixtures("auto")
def test_failure_to_open_peer_memory_falls_back_to_staging(comm, memory, monkeypatch):
    def fails(share, dtype):
        raise RuntimeError("no peer access")

    if RANK == LAST:
        monkeypatch.setattr(memory.accelerator, "opened", fails)
    plan = reduced(comm, memory, memory.zeros(1000, "int64"))
    assert plan.path == (STAGED if SIZE > 1 else PEER)
    if SIZE > 1:
        assert f"rank {LAST}: cannot open the memory of rank 0: no peer access" in plan.why_path
        assert same_everywhere(plan.why_path)


def test_peer_and_aware_paths_reject_unshareable_memory(memory):
    buffer = memory.pooled(12, "float64") if RANK == LAST else memory.zeros(12)
    assert_same_error(
        lambda: hpcdist.plan(COMM, buffer, path=PEER), f"path='peer' is not possible: rank {LAST}: it", "'staged'"
    )
    good = memory.zeros(12)
    assert_same_error(lambda: hpcdist.plan(COMM, good, buffer, path=PEER), f"not possible: rank {LAST}: ")
    if memory.path == AWARE:
        assert_same_error(lambda: hpcdist.plan(COMM, buffer, path=AWARE), f"not possible: rank {LAST}: it", "'staged'")


def test_aware_path_is_rejected_unless_mpi_is_known_to_be_cuda_aware(comm, memory, unknown, monkeypatch):
    monkeypatch.setattr(cuda_aware, "probe", lambda *calls: cuda_aware.UNKNOWN)  # a real GPU would answer
    buffer = memory.zeros(12)
    assert_same_error(lambda: hpcdist.plan(comm, buffer, path=AWARE), "not known to be CUDA-aware", "hpcdist doctor")
    monkeypatch.setenv(paths.ENVIRONMENT, AWARE)
    assert_same_error(lambda: hpcdist.allreduce(comm, buffer), "not known to be CUDA-aware", "hpcdist doctor")
    monkeypatch.setenv(cuda_aware.ENVIRONMENT, "0")
    assert_same_error(lambda: hpcdist.plan(comm, buffer, path=AWARE), "HPCDIST_CUDA_AWARE=0")
    monkeypatch.setenv(cuda_aware.ENVIRONMENT, "yes")
    assert_same_error(lambda: hpcdist.plan(comm, buffer), "HPCDIST_CUDA_AWARE must be 0 or 1, not 'yes'")


def test_cuda_awareness_cached_by_doctor_enables_the_aware_path(comm, memory, unknown):
    if memory.path != AWARE:
        pytest.skip("needs a CUDA-aware MPI")
    COMM.Barrier()
    if RANK == 0:
        cuda_aware.remember(next(iter(libraries()), ""), os.environ, True)
    COMM.Barrier()
    plan = reduced(comm, memory, memory.zeros(1000, "int64"), path=AWARE)
    assert plan.path == AWARE


def test_unknown_path_is_rejected(memory, monkeypatch):
    buffer = memory.zeros(12)
    assert_same_error(lambda: hpcdist.plan(COMM, buffer, path="fast"), "unknown path 'fast'; choose from auto, staged")
    monkeypatch.setenv(paths.ENVIRONMENT, "fast")
    assert_same_error(lambda: hpcdist.allreduce(COMM, buffer), "unknown path 'fast' (HPCDIST_PATH)")


def test_device_path_is_rejected_for_host_buffers(memory):
    assert hpcdist.plan(COMM, np.zeros(12)).path == "host"
    assert_same_error(
        lambda: hpcdist.plan(COMM, np.zeros(12), path=STAGED), "path='staged' is for buffers in device memory"
    )


@pytest.mark.mpi(min_size=2)
def test_path_mismatch_between_ranks_raises_on_all_ranks(memory, auto, monkeypatch):
    buffer = memory.zeros(12)
    asked = STAGED if RANK == LAST else AUTO
    assert_same_error(lambda: hpcdist.plan(COMM, buffer, path=asked), f"rank {LAST}: path='staged'", "path='auto'")
    for _ in range(2):
        hpcdist.allreduce(COMM, buffer)  # the call is now cached on all ranks
        with monkeypatch.context() as patch:
            patch.setenv(paths.ENVIRONMENT, asked)
            assert_same_error(lambda: hpcdist.allreduce(COMM, buffer), f"rank {LAST}: path='staged'", "path='auto'")
            patch.setenv(paths.ENVIRONMENT, STAGED)
            hpcdist.allreduce(COMM, buffer)


def test_default_segment_size_depends_on_the_path(comm, memory):
    assert hpcdist.plan(comm, memory.zeros(12), algorithm="ring").segment_nbytes == SEGMENTS[memory.path]
    assert hpcdist.plan(comm, memory.zeros(12), algorithm="ring", segment_nbytes=4096).segment_nbytes == 4096


def test_tuning_table_lookup_matches_memory_kind_and_path(comm, memory):
    rules = [
        Rule(SIZE, 1, "int64", (Bracket(None, name, nbytes),), memory=kind, path=path)
        for name, nbytes, kind, path in (
            ("direct", 1024, memory.accelerator.kind, "staged" if memory.path == PEER else PEER),
            ("tree", 4096, memory.accelerator.kind, memory.path),
            ("ring", 2048, "host", "host"),
        )
    ]
    plan = reduced(comm, memory, memory.zeros(1000, "int64"), selection=Selection(tuple(rules)))
    assert (plan.algorithm, plan.segment_nbytes) == ("tree", 4096)


@pytest.mark.sampled
@pytest.mark.parametrize("dtype", DTYPES)
def test_average_does_not_overflow_when_the_sum_would(comm, memory, dtype):
    """Average the largest value, its negative, and a mix of both across ranks."""
    kind = DTYPES[dtype]
    top = np.iinfo(kind).max if kind.kind == "i" else 2.0 ** {"float64": 1023, "float16": 15}.get(dtype, 127)
    values = np.array([[top, -top, top if rank % 2 else -top] * 5 for rank in range(SIZE)], kind)
    odd = SIZE // 2 - (SIZE - SIZE // 2)  # how many more ranks have the largest than the smallest
    mean = math.trunc(Fraction(odd * int(top), SIZE)) if kind.kind == "i" else top * (odd / SIZE)
    for algorithm in ("ring", "recursive_doubling", *["shared"] * (memory.path == PEER)):
        buffer, out = memory.put(values[comm.rank]), memory.put(values[comm.rank])
        for result in (out, buffer):
            plan = hpcdist.plan(comm, buffer, None if result is buffer else out, op="avg", algorithm=algorithm)
            plan()
            found = memory.get(result).view(kind)
            np.testing.assert_array_equal(found, np.array([top, -top, mean] * 5).astype(kind))
            plan.close()


# --- the algorithm "shared" ---


@pytest.mark.sampled
@pytest.mark.parametrize("dtype", DTYPES)
def test_shared_algorithm_reduces_in_rank_order(comm, memory, dtype):
    if memory.path != PEER:
        pytest.skip("needs access to the device memory of other ranks")
    for count in sorted({0, 1, SIZE - 1, SIZE + 1, 5003}):
        for op in OPS if WHOLE or count == SIZE + 1 else OPS[(count + len(dtype)) % 5 :][:1]:
            values = distinct(SIZE, count, dtype, op)
            buffer, out = memory.put(values[RANK]), memory.put(values[RANK])
            plan = hpcdist.plan(comm, buffer, op=op, algorithm="shared")
            plan()
            hpcdist.allreduce(comm, buffer, "max", "shared", out=out)
            shared = hpcdist.empty(count, dtype, comm)
            shared[:] = values[RANK]
            hpcdist.plan(comm, shared, op=op, algorithm="shared")()
            if op == "avg" and shared.itemsize == 2:  # the sum is also rounded before the division
                if count < 1000:  # with more elements, some distinct 16-bit values are not finite
                    check(memory.get(buffer), values, op)
                assert_same_bits(memory.get(buffer), comm)
            else:
                np.testing.assert_array_equal(bits_of_numbers(memory.get(buffer)), bits_of_numbers(shared))
            np.testing.assert_array_equal(bits(memory.get(out)), bits(memory.get(buffer)))
            plan.close()


def test_shared_algorithm_is_rejected_without_peer_access(memory, monkeypatch):
    monkeypatch.setenv(paths.ENVIRONMENT, AWARE if memory.path == AWARE else STAGED)
    buffer = memory.zeros(12)
    for call in (hpcdist.plan, hpcdist.allreduce):
        assert_same_error(
            lambda: call(COMM, buffer, algorithm="shared"),  # noqa: B023
            "algorithm='shared' requires shared memory within a node, but the data path is ",
            "Choose another algorithm.",
        )


# --- invalid arguments ---


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("cached", [False, True], ids=["first", "cached"])
def test_host_and_device_memory_cannot_be_mixed(memory, cached):
    if cached:
        hpcdist.allreduce(COMM, memory.zeros(12))
        hpcdist.allreduce(COMM, np.zeros(12))
    buffer = np.zeros(12) if RANK == LAST else memory.zeros(12)
    said = f"rank {LAST}: memory='host'"
    assert_same_error(lambda: hpcdist.allreduce(COMM, buffer), said, f"memory='{memory.accelerator.kind}'")
    assert_same_error(lambda: hpcdist.plan(COMM, buffer), said)


@pytest.mark.parametrize("cached", [False, True], ids=["first", "cached"])
def test_input_and_result_must_be_in_the_same_memory(memory, cached):
    here, there = memory.zeros(12), np.zeros(12)
    if cached:
        hpcdist.allreduce(COMM, memory.zeros(12), out=memory.zeros(12))
        hpcdist.allreduce(COMM, np.zeros(12), out=np.zeros(12))
    for buffer, out, said in (
        (here, there, "out is in host memory, but buffer is in the memory of "),
        (there, here, "but buffer is in host memory"),
    ):
        last = out if RANK == LAST else (memory.zeros(12) if buffer is here else np.zeros(12))
        for call in (lambda: hpcdist.plan(COMM, buffer, last), lambda: hpcdist.allreduce(COMM, buffer, out=last)):  # noqa: B023
            assert_same_error(call, f"rank {LAST}: out is in ", said)


def test_strided_device_buffer_on_one_rank_is_rejected_by_all_plans(memory):
    buffer = memory.zeros(24)[::2] if RANK == LAST else memory.zeros(12)
    assert_same_error(lambda: hpcdist.plan(COMM, buffer), f"rank {LAST}: ", "is not contiguous (strides (16,))")


def test_output_that_overlaps_the_input_is_rejected(memory):
    whole = memory.zeros(20)
    assert_same_error(lambda: hpcdist.plan(COMM, whole[:12], whole[8:]), "out overlaps buffer")
    hpcdist.plan(COMM, whole[:10], whole[10:], algorithm="ring")()


# --- cached calls ---


def test_blocking_calls_detect_the_memory_kind_on_every_call(comm, memory, auto):
    values = distinct(SIZE, 3000, "int64")
    plain, pooled, host = memory.zeros(3000, "int64"), memory.pooled(3000, "int64"), np.empty(3000, np.int64)
    mixed, shared = pooled if RANK == LAST else plain, hpcdist.empty(3000, "int64", comm)
    elsewhere = host if RANK == LAST else shared
    for _ in range(3):
        for buffer in (plain, elsewhere, mixed, host, pooled, shared, mixed, elsewhere):
            on_host = isinstance(buffer, np.ndarray)
            if on_host:
                buffer[:] = values[RANK]
            else:
                memory.fill(buffer, values[RANK])
            assert hpcdist.allreduce(comm, buffer) is buffer
            np.testing.assert_array_equal(buffer if on_host else memory.get(buffer), values.sum(axis=0))


def test_bind_failure_on_one_rank_raises_on_all_ranks(comm, memory, monkeypatch):
    def fails(*arguments):
        raise MemoryError("no device memory")

    hpcdist.plan(comm, memory.zeros(12), algorithm="ring").close()  # the first plan tests peer access on a stream
    with monkeypatch.context() as patch:
        if RANK == LAST:
            patch.setattr(shared_streams, "_STREAMS", {})
            patch.setattr("hpcdist.device.cuda.CudaAccelerator.high_priority_stream", fails)
        for call in (hpcdist.plan, hpcdist.allreduce):
            with pytest.raises(AgreedError, match=f"^rank {LAST}: the buffers cannot be bound: MemoryError: no device"):
                call(comm, memory.zeros(12), algorithm="ring")
    reduced(comm, memory, memory.zeros(1000, "int64"), algorithm="ring")
