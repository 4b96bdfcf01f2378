"""Tests that programs on device memory match the host executor bitwise on all three paths, despite slow kernels."""

import re
import threading
import time
import weakref
from contextlib import nullcontext
from functools import partial

import cuda_emulation
import gpus
import numpy as np
import pytest
from executor_support import (
    COMM,
    COUNTS,
    DEVICE,
    LAST,
    RANK,
    SIZE,
    device_run,
    executor,
    fill,
    ops_of,
    peer_only,
    transport,
)
from mpi4py import MPI
from support.buffers import bits, check, distinct, special

import hpcdist
from hpcdist import algorithms
from hpcdist.collectives.run import stream_order
from hpcdist.collectives.run.bind import BoundProgram, allocate_scratch
from hpcdist.device.cuda import CudaAccelerator, CudaStream
from hpcdist.device.paths import PEER, STAGED
from hpcdist.kernels.reduce import DTYPES, OPS
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.lower import lower
from hpcdist.transport import TransferError
from hpcdist.transport.cuda_ipc import IpcTransport
from hpcdist.transport.mpi import transport_of

__all__ = ["executor", "transport"]  # fixtures

pytestmark = pytest.mark.mpi
TWO_NODES = [rank % 2 for rank in range(SIZE)]


def named(name):
    return algorithms.allreduce(name, SIZE, TWO_NODES)


def bind(path, transport, schedule, buffer, segment=1 << 20, **how):
    """Lower a schedule and bind it to a device buffer."""
    source = how.get("source")
    chunk_map = ChunkMap.near_equal(schedule, buffer.size, 0 if source is None else source.size)
    program = lower(schedule, RANK, chunk_map, segment, path == STAGED, average=how.get("op") == "avg")
    return device_run(program, transport, buffer, peers=range(SIZE) if path == PEER else (), **how)


def on_host(transport, schedule, values, segment=1 << 20, op="sum"):
    """Run the schedule on this rank's values in host memory and return the result."""
    result = values.copy()
    program = lower(schedule, RANK, ChunkMap.near_equal(schedule, result.size), segment, average=op == "avg")
    BoundProgram(program, transport, result, op=op)()
    return result


# --- results ---


@pytest.mark.sampled
@pytest.mark.paired
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
def test_results_match_the_host_executor_bitwise(transport, path, name, dtype):
    schedule = named(name)
    for index, op in enumerate(ops_of(dtype)):
        count, segment = COUNTS[index - 1], (1 << 20, 7)[index % 2]
        values = distinct(SIZE, count, dtype, op)[RANK]
        wanted = on_host(transport, schedule, values, segment, op)
        buffer = gpus.put(np.zeros_like(values))
        program = bind(path, transport, schedule, buffer, segment, op=op)
        for _ in range(2):
            fill(buffer, values, late=0.002)
            program()
            np.testing.assert_array_equal(bits(gpus.peek(buffer)), bits(wanted))
        program.free()


@pytest.mark.sampled
@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
def test_every_count_in_place_and_out_of_place(transport, path, name):
    schedule = named(name)
    for count in COUNTS:
        values = distinct(SIZE, count, "int64")
        buffer, out = gpus.put(values[RANK]), gpus.put(np.full(count, -1))
        for program, result in (
            (bind(path, transport, schedule, out, 5, copy_from=buffer), out),
            (bind(path, transport, schedule, buffer, 5), buffer),
        ):
            fill(buffer, values[RANK])
            program()
            np.testing.assert_array_equal(gpus.peek(result), values.sum(axis=0))
            if result is out:
                np.testing.assert_array_equal(gpus.peek(buffer), values[RANK])


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_signed_zeros_infinities_and_nans_are_identical_on_all_ranks(transport, path, dtype):
    for name in ("ring", "recursive_doubling", "direct"):
        for op in OPS:
            buffer = gpus.put(special(SIZE, 97, dtype)[RANK])
            bind(path, transport, named(name), buffer, 10, op=op)()
            result = bits(gpus.peek(buffer))
            np.testing.assert_array_equal(result, COMM.bcast(result))


def test_alltoall_reduce_scatter_bcast_and_reduce_work_on_device_memory(transport, path):
    values = distinct(SIZE, 3 * SIZE, "int64")
    total = values.sum(axis=0)
    source, out = gpus.put(values[RANK]), gpus.put(np.full(3 * SIZE, -1))
    bind(path, transport, algorithms.pairwise(SIZE), out, 2, source=source)()
    np.testing.assert_array_equal(gpus.peek(out), values.reshape(SIZE, SIZE, 3)[:, RANK].ravel())
    buffer, mine = gpus.put(values[RANK].astype(float)), slice(3 * RANK, 3 * RANK + 3)
    bind(path, transport, algorithms.reduce_scatter("ring", SIZE), buffer, 2, op="avg")()
    check(gpus.peek(buffer)[mine], values[:, mine].astype(float), "avg")
    buffer = gpus.put(values[RANK])
    bind(path, transport, algorithms.bcast(SIZE, LAST), buffer, 2)()
    np.testing.assert_array_equal(gpus.peek(buffer), values[LAST])
    buffer = gpus.put(values[RANK])
    bind(path, transport, algorithms.reduce(SIZE, LAST), buffer, 2)()
    if RANK == LAST:
        np.testing.assert_array_equal(gpus.peek(buffer), total)


@pytest.mark.gpu_sample
def test_large_messages_are_segmented(transport, path):
    """The messages exceed MPI's eager limit, so a send completes only once it has been received."""
    values = distinct(SIZE, 100_003, "int64")
    buffer = gpus.put(values[RANK])
    for name in ("ring", "halving_doubling"):
        fill(buffer, values[RANK], late=0.005)
        bind(path, transport, named(name), buffer, 9973)()
        np.testing.assert_array_equal(gpus.peek(buffer), values.sum(axis=0))


# --- ordering with the caller's kernels ---


def test_scratch_allocation_waits_for_queued_device_work():
    """A pool can hand out memory that queued kernels still read, and a receive is not ordered after them."""
    schedule = algorithms.allreduce("ring", 2, [0, 0])
    program = lower(schedule, 0, ChunkMap.near_equal(schedule, 100), 1 << 20)
    gpus.slow(DEVICE.current(), 0.2)
    earlier = DEVICE.current().record()
    inbox = allocate_scratch(program, np.float64, DEVICE)
    assert inbox.size == program.inbox
    assert earlier.done()


@pytest.mark.gpu_sample
def test_run_waits_for_the_callers_kernels_and_is_complete_on_return(transport, path):
    """The caller's kernels are slow on one rank, and the caller never synchronizes its stream."""
    values = distinct(SIZE, 1000, "float64")
    for name in ("ring", "recursive_doubling", "tree"):
        buffer = gpus.put(np.zeros(1000))
        program = bind(path, transport, named(name), buffer, 100)
        for run in range(6):
            fill(buffer, values[RANK] * (run + 1), late=0.02 if run % SIZE == RANK else 0)
            program()
            check(gpus.peek(buffer), values * (run + 1), "sum")


@pytest.mark.gpu_sample
def test_result_is_complete_on_return_although_one_rank_has_nothing_to_do():
    buffer = gpus.put(np.zeros(10))
    with hpcdist.plan(MPI.COMM_SELF, buffer) as plan:
        for value, call in enumerate((plan, lambda: hpcdist.allreduce(MPI.COMM_SELF, buffer)), 1):
            fill(buffer, np.full(10, value), late=0.02)
            call()
            np.testing.assert_array_equal(gpus.peek(buffer), value)


def test_run_uses_the_stream_that_is_current_when_it_starts(transport, path):
    values = distinct(SIZE, 500, "int64")
    buffer = gpus.put(np.zeros(500, np.int64))
    program = bind(path, transport, named("halving_doubling"), buffer)
    for _ in range(4):
        with gpus.new_stream():
            fill(buffer, values[RANK], late=0.01)
            program()
        np.testing.assert_array_equal(gpus.peek(buffer), values.sum(axis=0))


def test_out_of_place_run_waits_for_input_writers_and_output_readers(transport, path):
    values = distinct(SIZE, 700, "int64")
    buffer, out = gpus.put(np.zeros(700, np.int64)), gpus.put(np.zeros(700, np.int64))
    program = bind(path, transport, named("ring"), out, 50, copy_from=buffer)
    seen = []
    for run in range(1, 5):
        fill(buffer, values[RANK] * run, late=0.005)
        program()
        gpus.slow(DEVICE.current(), 0.005)
        seen.append(out.copy())  # read late, by a kernel that the next run must wait for
    for run, result in enumerate(seen, 1):
        np.testing.assert_array_equal(result.get(), values.sum(axis=0) * run)


@pytest.mark.sampled
@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
def test_polled_runs_match_blocking_runs(transport, path, name):
    values = distinct(SIZE, 3001, "int64")
    buffer = gpus.put(np.zeros(3001, np.int64))
    program = bind(path, transport, named(name), buffer, 300)
    for run in range(4):
        fill(buffer, values[RANK], late=0.003)
        if (run + RANK) % 2:
            program.start()
            while run % 3 and not program.test():
                pass
            program.wait()
        else:
            program()
        assert program.test()
        np.testing.assert_array_equal(gpus.peek(buffer), values.sum(axis=0))


@pytest.mark.gpu_sample
def test_concurrent_plans_do_not_interfere(transport, path):
    names = algorithms.ALLREDUCE
    values = distinct(SIZE, 60 * len(names), "int64").reshape(SIZE, len(names), 60)
    buffers = [gpus.put(np.zeros(60, np.int64)) for _ in names]
    programs = [
        bind(path, transport, named(name), buffer, 7, tag=transport.take_tag())
        for name, buffer in zip(names, buffers, strict=True)
    ]
    for turn in range(3):
        for number in np.roll(range(len(names)), RANK + turn):
            fill(buffers[number], values[RANK, number], late=0.002)
            programs[number].start()
        unfinished = list(programs)
        while unfinished:
            unfinished = [program for program in unfinished if not program.test()]
        for number, buffer in enumerate(buffers):
            np.testing.assert_array_equal(gpus.peek(buffer), values[:, number].sum(axis=0))


# --- memory ---


def test_run_allocates_no_memory_and_creates_no_stream(transport, path, monkeypatch):
    buffer = gpus.put(np.zeros(1000))
    program = bind(path, transport, named("ring"), buffer, 50, op="avg")
    program()

    def refuse(*_):
        raise AssertionError("allocated in a run")

    for name in ("empty", "pinned", "put", "stream"):
        monkeypatch.setattr(CudaAccelerator, name, refuse)
    program()


def test_freeing_a_plan_releases_its_memory_immediately(transport, path):
    buffer = gpus.put(np.zeros(1000))
    program = bind(path, transport, named("recursive_doubling"), buffer)
    program()
    kept = [weakref.ref(buffer.base), program.scratch]
    program.free()
    COMM.Barrier()
    transport.return_tag(0)
    del buffer
    assert [reference() for reference in kept] == [None, None]
    with pytest.raises(RuntimeError, match="it was closed"):
        program()


def test_programs_that_never_run_concurrently_can_share_scratch_memory(transport, path):
    values = distinct(SIZE, 300, "int64")
    buffers = [gpus.put(np.zeros(300, np.int64)) for _ in range(2)]
    schedule = named("recursive_doubling")
    program = lower(schedule, RANK, ChunkMap.near_equal(schedule, 300), 50, staged=path == STAGED)
    inbox = allocate_scratch(program, np.int64, DEVICE)
    programs = [bind(path, transport, schedule, buffer, 50, inbox=inbox) for buffer in buffers]
    for program, buffer in zip(programs * 3, buffers * 3, strict=True):
        fill(buffer, values[RANK])
        program()
        np.testing.assert_array_equal(gpus.peek(buffer), values.sum(axis=0))


@pytest.mark.mpi(min_size=2)
def test_plan_freed_while_running_keeps_its_memory(path, executor):
    comm = COMM.Dup()
    transport = transport_of(comm)
    buffer = gpus.put(np.zeros(5000))
    program = bind(path, transport, named("ring"), buffer, 100)
    kept = weakref.ref(buffer.base)
    gpus.slow(DEVICE.current(), 0.05)
    program.start()
    program.free()
    del buffer, program
    assert kept() is not None
    time.sleep(0.06)
    COMM.Barrier()
    values = distinct(SIZE, 500, "int64")  # other plans are unaffected
    buffer = gpus.put(values[RANK])
    bind(path, transport, named("ring"), buffer, tag=5)()
    np.testing.assert_array_equal(gpus.peek(buffer), values.sum(axis=0))


# --- faults ---


@cuda_emulation.only
def test_device_fault_is_raised_by_the_run(transport, path):
    buffer = gpus.put(np.zeros(100))
    program = bind(path, transport, named("ring"), buffer)

    with gpus.new_stream():
        cuda_emulation.fail(DEVICE.current().raw)
        with pytest.raises(gpus.cupy.cuda.runtime.CUDARuntimeError, match="cudaErrorIllegalAddress"):
            program()
    with pytest.raises(RuntimeError, match="cannot run: its last run ended with CUDARuntimeError"):
        program()


@pytest.mark.mpi(min_size=2)
def test_broken_device_kernels_raise_when_a_plan_is_bound(transport, path, monkeypatch):
    monkeypatch.setattr(stream_order, "_PREPARED", set())
    for name, op in (("combine", "sum"), ("average", "avg")):
        with monkeypatch.context() as broken:
            broken.setattr(CudaStream, name, lambda *arguments: 1 / 0)
            for _ in range(2):
                with pytest.raises(ZeroDivisionError):
                    bind(path, transport, named("ring"), gpus.put(np.zeros(100)), op=op)
        bind(path, transport, named("ring"), gpus.put(np.zeros(100)), op=op)()


@pytest.mark.mpi(min_size=2)
def test_mismatched_counts_raise_a_transfer_error(path, executor):
    """The public collectives reject this mismatch before binding, so the test binds a program directly."""
    pair = COMM.Split(0 if RANK < 2 else MPI.UNDEFINED)
    if pair == MPI.COMM_NULL:
        return
    bound = partial(bind, path, transport_of(pair), algorithms.bcast(2, 0), gpus.put(np.zeros(4 + RANK)))
    mismatch = pytest.raises(TransferError, match="rank 0 sent 32 bytes but 40 were expected")
    if path == PEER:  # the handles have the sizes
        with mismatch if RANK else nullcontext():
            bound()
        pair.Barrier()
        return
    program = bound()
    with mismatch if RANK else nullcontext():
        program()
    if RANK:
        for again in (program, program.start, program.test, program.wait):
            with pytest.raises(RuntimeError, match="cannot run: its last run ended with"):
                again()


@peer_only
@pytest.mark.mpi(min_size=2)
def test_ipc_size_mismatch_raises_on_the_sender_and_the_receiver(transport):
    if RANK > 1:
        return
    memory, carrier = gpus.put(np.zeros(4 + RANK)), IpcTransport(transport, DEVICE)
    request = carrier.receive(memory, 0, 7) if RANK else carrier.send(memory, 1, 7)
    request.start()
    said = "rank 0 sent 32 bytes but 40 were expected" if RANK else "rank 1 rejected 32 bytes because it expects 40"
    with pytest.raises(TransferError, match=said):
        request.wait()


@peer_only
@pytest.mark.mpi(min_size=2)
def test_ipc_messages_between_two_ranks_are_acknowledged_in_order(transport):
    """The receiver waits for the second message first. The sender overwrites the first once its send completes."""
    if RANK > 1:
        return
    values, carrier = distinct(2, 1000, "int64"), IpcTransport(transport, DEVICE)
    buffers = [gpus.put(row) for row in values]
    for _ in range(10):
        if RANK == 0:
            sends = [carrier.send(buffer, 1, 7) for buffer in buffers]
            for row, buffer, send in zip(values, buffers, sends, strict=True):
                buffer[...] = gpus.put(row)
                DEVICE.current().record().wait()
                send.start()
            sends[0].wait()
            buffers[0][...] = -1
            sends[1].wait()
        else:
            receives = [carrier.receive(buffer, 0, 7) for buffer in buffers]
            for receive in receives:
                receive.start()
            receives[1].wait()
            receives[0].wait()
            for row, buffer in zip(values, buffers, strict=True):
                np.testing.assert_array_equal(gpus.peek(buffer), row)


# --- the watchdog ---


@pytest.mark.mpi(min_size=2)
def test_describe_names_the_rank_being_waited_for(transport, path, tmp_path):
    """Rank 0 waits for the last rank, which starts only after a thread on rank 0 has saved the description."""
    seen = COMM.bcast(tmp_path / "seen")
    buffer = gpus.put(np.zeros(10))
    program = bind(path, transport, algorithms.direct(SIZE), buffer)
    assert program.progress() is None

    def look():
        while program.progress() is None or not re.search(f"(from|to) rank {LAST}$", program.describe()):
            time.sleep(0.001)
        seen.with_suffix(".new").write_text(program.describe())
        seen.with_suffix(".new").rename(seen)

    if RANK == 0:
        threading.Thread(target=look).start()
    while RANK == LAST and not seen.exists():
        time.sleep(0.001)
    program()
    assert f"rank 0 of {SIZE} in direct (sum, float64, 80 bytes, run 1), step 0 of 2: " in seen.read_text()
    assert program.progress() is None
    assert "between two runs" in program.describe()


def test_describe_reports_waiting_for_earlier_device_work(transport, path):
    buffer = gpus.put(np.zeros(10))
    program = bind(path, transport, named("ring"), buffer)
    gpus.slow(DEVICE.current(), 0.3)
    program.start()
    assert program.describe().endswith("waits for earlier work on its device")
    program.wait()
