"""The Python interpreter of device graphs, with threads as ranks and staging through host memory."""

import gc
import threading
import weakref
from contextlib import nullcontext

import cuda_emulation
import gpus
import numpy as np
import pytest
from executor_support import device_run
from support import thread_transport
from support.buffers import bits, distinct

from hpcdist import algorithms
from hpcdist.collectives.run.bind import BoundProgram
from hpcdist.collectives.run.stream_order import prepare
from hpcdist.device import shared_streams
from hpcdist.device.cuda import CudaStream
from hpcdist.kernels.reduce import DTYPES, OPS
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.lower import lower
from hpcdist.transport import TransferError
from hpcdist.util.backoff import wait_until

pytestmark = pytest.mark.gpu_sample

DEVICE = gpus.GPU


class ThreadWorld(thread_transport.ThreadWorld):
    """Ranks that use this process's GPU. A new thread would begin on GPU 0."""

    def run(self, rank_main):
        def on_this_gpu(transport):
            gpus.cupy.cuda.Device(DEVICE.number).use()
            return rank_main(transport)

        return super().run(on_this_gpu)


@pytest.fixture(autouse=True)
def in_python(monkeypatch):
    monkeypatch.setenv("HPCDIST_GPU_EXECUTOR", "python")


def bind(schedule, transport, buffer, segment=1 << 20, **how):
    """Lower `schedule` for this rank and bind it to device memory."""
    source = how.get("source")
    chunk_map = ChunkMap.near_equal(schedule, buffer.size, 0 if source is None else source.size)
    program = lower(schedule, transport.rank, chunk_map, segment, staged=True, average=how.get("op") == "avg")
    return device_run(program, transport, buffer, **how)


def run(schedule, values, *, op="sum", segment=1 << 20, eager=0, runs=1):
    """Run on copies of `values` [size, count] that a slow stream writes; return every rank's result."""

    def rank_main(transport):
        buffer = gpus.put(np.zeros_like(values[0]))
        program = bind(schedule, transport, buffer, segment, op=op)
        with gpus.new_stream():
            for _ in range(runs):
                gpus.slow(DEVICE.current(), 0.002)
                buffer[...] = gpus.put(values[transport.rank])
                program()
            return buffer.get().view(values.dtype)

    return np.array(ThreadWorld(schedule.size, eager).run(rank_main))


def on_host(schedule, values, *, op="sum", segment=1 << 20):
    """Return the result of the same schedule on host memory."""
    results = values.copy()

    def rank_main(transport):
        chunk_map = ChunkMap.near_equal(schedule, values.shape[1])
        program = lower(schedule, transport.rank, chunk_map, segment, average=op == "avg")
        BoundProgram(program, transport, results[transport.rank], op=op)()

    ThreadWorld(schedule.size).run(rank_main)
    return results


def two_per_node(size):
    return [rank % ((size + 1) // 2) for rank in range(size)]


# --- results ---


@pytest.mark.sampled
@pytest.mark.paired(times=3)
@pytest.mark.parametrize("eager", [0, 1 << 30], ids=["unbuffered", "buffered"])
@pytest.mark.parametrize("size", range(1, 10))
@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
def test_every_rank_gets_the_sum(name, size, eager):
    schedule = algorithms.allreduce(name, size, two_per_node(size))
    for count in {0, 1, size - 1, 3 * size + 1} if size < 6 else {3 * size + 1}:
        values = distinct(size, count, "int64")
        results = run(schedule, values, eager=eager, segment=2)
        np.testing.assert_array_equal(results, np.broadcast_to(values.sum(axis=0), results.shape))


@pytest.mark.sampled
@pytest.mark.paired
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
def test_device_result_matches_the_host_bitwise(name, dtype):
    schedule = algorithms.allreduce(name, 5, two_per_node(5))
    for op in (each for each in OPS if each != "avg" or DTYPES[dtype].kind != "i"):  # integer averages are sums
        values = distinct(5, 31, dtype, op)
        np.testing.assert_array_equal(
            bits(run(schedule, values, op=op, segment=4)), bits(on_host(schedule, values, op=op))
        )


def test_a_staged_program_runs_on_host_memory_too():
    values = distinct(4, 23, "float32")
    schedule = algorithms.halving_doubling(4)

    def rank_main(transport):
        buffer = values[transport.rank].copy()
        program = lower(schedule, transport.rank, ChunkMap.near_equal(schedule, 23), 3, staged=True)
        BoundProgram(program, transport, buffer)()
        return buffer

    np.testing.assert_array_equal(ThreadWorld(4).run(rank_main), on_host(schedule, values))


def test_alltoall_preserves_its_input():
    values = distinct(4, 12, "int64")

    def rank_main(transport):
        source, out = gpus.put(values[transport.rank]), gpus.put(np.full(12, -1))
        program = bind(algorithms.pairwise(4), transport, out, 2, source=source)
        program()
        return gpus.peek(source), gpus.peek(out)

    for rank, (source, out) in enumerate(ThreadWorld(4).run(rank_main)):
        np.testing.assert_array_equal(source, values[rank])
        np.testing.assert_array_equal(out, values.reshape(4, 4, 3)[:, rank].ravel())


# --- ordering ---


def late_copies(monkeypatch, to_host):
    """Delay every copy to host memory, or every copy from it."""
    copy = CudaStream.copy

    def slow_copy(stream, target, source):
        if isinstance(target if to_host else source, np.ndarray):
            gpus.slow(stream, 0.01)
        copy(stream, target, source)

    monkeypatch.setattr(CudaStream, "copy", slow_copy)


@pytest.mark.sampled
@pytest.mark.parametrize("to_host", [True, False])
@pytest.mark.parametrize("name", ["recursive_doubling", "ring", "tree"])
def test_streams_wait_for_their_dependencies_on_other_streams(name, to_host, monkeypatch):
    """Data must not be overwritten before it is copied out, or read before it is copied in."""
    late_copies(monkeypatch, to_host)
    values = distinct(4, 20, "int64")
    results = run(algorithms.allreduce(name, 4), values, segment=3, runs=2)
    np.testing.assert_array_equal(results, np.broadcast_to(values.sum(axis=0), results.shape))


@pytest.mark.parametrize("out_of_place", [False, True])
def test_received_data_is_not_overwritten_by_earlier_work_of_the_caller(out_of_place):
    """The message arrives long before the receiver's kernel writes the data that the message replaces."""

    def rank_main(transport):
        source, out = gpus.put(np.zeros(5, np.int64)), gpus.put(np.zeros(5, np.int64))
        buffer = out if out_of_place else source
        program = bind(algorithms.bcast(2, 0), transport, buffer, **({"copy_from": source} if out_of_place else {}))
        with gpus.new_stream():
            gpus.slow(DEVICE.current(), 0.03 * transport.rank)
            source[...] = gpus.put(np.full(5, 7 - transport.rank))
            program()
            return buffer.get()

    np.testing.assert_array_equal(ThreadWorld(2).run(rank_main), np.full((2, 5), 7))


@cuda_emulation.only
def test_sends_and_kernels_wait_for_the_callers_stream(monkeypatch):
    prepare(DEVICE, "sum", np.dtype(np.int64))
    gate, combined = threading.Event(), []
    combine = CudaStream.combine

    def noted(stream, op, targets, sources):
        combined.append(gate.is_set())
        combine(stream, op, targets, sources)

    monkeypatch.setattr(CudaStream, "combine", noted)
    world = ThreadWorld(2)

    def rank_main(transport):
        buffer = gpus.put(np.zeros(6, np.int64))
        program = bind(algorithms.recursive_doubling(2), transport, buffer)
        values = gpus.put(np.full(6, transport.rank + 1))
        with gpus.new_stream():
            with cuda_emulation.held(DEVICE.current().raw) if transport.rank == 0 else nullcontext():
                buffer[...] = values
                program.start()
                if transport.rank == 0:
                    wait_until(lambda: not world.wanted[1, 0, 0])  # the other rank's data has arrived
                    assert not any(program.test() for _ in range(100))
                    assert not world.sent[0, 1, 0]
                    gate.set()
            program.wait()
        return gpus.peek(buffer)

    np.testing.assert_array_equal(world.run(rank_main), np.full((2, 6), 3))
    assert combined == [True, True]


def test_run_completes_only_after_the_last_device_operation(monkeypatch):
    average = CudaStream.average

    def late(stream, *arguments):
        gpus.slow(stream, 0.02)
        average(stream, *arguments)

    monkeypatch.setattr(CudaStream, "average", late)

    def rank_main(transport):
        buffer = gpus.put(np.full(7, 5.0 * transport.rank))
        bind(algorithms.ring(3), transport, buffer, op="avg")()
        return gpus.peek(buffer)

    np.testing.assert_array_equal(ThreadWorld(3).run(rank_main), np.full((3, 7), 5))


def test_events_are_recorded_only_where_needed(monkeypatch):
    """A rank that only receives needs one event after all its copies, not one per copy."""
    records = {0: 0, 1: 0}
    record, here = CudaStream.record, threading.local()

    def noted(stream):
        records[here.rank] += 1
        return record(stream)

    def rank_main(transport):
        here.rank = transport.rank
        bind(algorithms.bcast(2, 0), transport, gpus.put(np.zeros(100)), 10)()

    monkeypatch.setattr(CudaStream, "record", noted)
    ThreadWorld(2).run(rank_main)
    around = 2  # the caller's event and the end event
    assert records[1] <= around < records[0] <= around + 10


# --- errors and cleanup ---


def test_message_length_mismatch_reports_both_lengths():
    def rank_main(transport):
        program = bind(algorithms.bcast(2, 0), transport, gpus.put(np.zeros(4 + transport.rank)))
        if transport.rank == 0:
            program()
            return
        with pytest.raises(TransferError, match="rank 0 sent 32 bytes but 40 were expected"):
            program()
        for again in (program, program.start, program.test, program.wait):
            with pytest.raises(RuntimeError, match="cannot run: its last run ended"):
                again()

    ThreadWorld(2).run(rank_main)


@cuda_emulation.only
def test_device_fault_is_raised_by_the_run(monkeypatch):
    def broken(stream, target, source):
        cuda_emulation.fail(stream.raw)

    monkeypatch.setattr(shared_streams, "_STREAMS", {})  # a stream that has failed stays unusable
    monkeypatch.setattr(CudaStream, "copy", broken)
    (transport,) = ThreadWorld(1).run(lambda transport: transport)
    program = bind(algorithms.ring(1), transport, gpus.put(np.zeros(3)), copy_from=gpus.put(np.zeros(3)))
    with pytest.raises(gpus.cupy.cuda.runtime.CUDARuntimeError, match="cudaErrorIllegalAddress"):
        program()
    with pytest.raises(RuntimeError, match="cannot run: its last run ended with CUDARuntimeError"):
        program()


def test_failed_run_keeps_its_buffers_alive(monkeypatch):
    monkeypatch.setattr(CudaStream, "copy", lambda stream, target, source: 1 / 0)
    (transport,) = ThreadWorld(1).run(lambda transport: transport)
    buffer = gpus.put(np.zeros(3))
    program = bind(algorithms.ring(1), transport, buffer, copy_from=gpus.put(np.zeros(3)))
    kept = weakref.ref(buffer.base)
    with pytest.raises(ZeroDivisionError):
        program()
    del program, buffer
    gc.collect()
    assert kept() is not None


@pytest.mark.parametrize("op", ["sum", "avg"])
def test_freed_program_releases_its_buffers_without_garbage_collection(op):
    arrays = [gpus.put(np.zeros(4)), gpus.put(np.zeros(4))]

    def rank_main(transport):
        return bind(algorithms.ring(2), transport, *arrays[:1], copy_from=arrays[1], op=op) if transport.rank else None

    program = ThreadWorld(2).run(rank_main)[1]
    kept = [weakref.ref(array.base) for array in arrays] + [program.scratch]
    gc.disable()
    try:
        program.free()
        arrays.clear()
        assert [reference() for reference in kept] == [None] * 3
    finally:
        gc.enable()
    assert program.progress() is None
    assert "between two runs" in program.describe()
