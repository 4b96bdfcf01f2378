"""Programs that run in the peer memory of the GPUs of one node."""

import gc
import re
import threading
import time
import weakref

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
from support.buffers import bits, check, distinct

from hpcdist import algorithms
from hpcdist.kernels.reduce import DTYPES, average, binary
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.lower import lower
from hpcdist.schedule.reach import reach

__all__ = ["executor", "transport"]  # fixtures

pytestmark = pytest.mark.mpi
NODES = {
    "one node": [0] * SIZE,
    "two nodes": [int(rank > SIZE // 2) for rank in range(SIZE)],
    "cyclic": [rank % 3 for rank in range(SIZE)],
    "a node each": list(range(SIZE)),
}


def shared_program(transport, buffer, out, op="sum", algorithm="shared", topology=NODES["one node"]):
    """Bind a program in which all ranks access each other's memory. `topology` only shapes the schedule."""
    schedule = algorithms.allreduce(algorithm, SIZE, topology)
    chunk_map = ChunkMap.near_equal(schedule, out.size)
    everybody = reach(schedule, range(SIZE))
    program = lower(
        schedule, RANK, chunk_map, 50, average=op == "avg", reachable=everybody, reads_input=out is not buffer
    )
    separate = {} if out is buffer else {"source" if program.reads_input else "copy_from": buffer}
    return device_run(program, transport, out, op=op, tag=transport.take_tag(), **separate)


def in_order(values, op):
    """Return the reference result: reduce the rows in rank order, accumulating 16-bit types in float32."""
    wide = values.dtype if values.itemsize > 2 or op in ("max", "min") else np.dtype(np.float32)
    with np.errstate(all="ignore"):
        total = values[0].astype(wide)
        for row in values[1:]:
            total = binary(op)(total, row.astype(wide))
        total = total.astype(values.dtype)
        if op == "avg":
            average(total, len(values))
    return total


@pytest.mark.sampled
@peer_only
@pytest.mark.parametrize("dtype", DTYPES)
def test_shared_matches_a_rank_order_reduction_bitwise(transport, dtype):
    for index, count in enumerate([*COUNTS, 5003]):
        ops = ops_of(dtype)
        for op in ops if count in (37, 5003) else ops[index % len(ops) :][:1]:
            values = distinct(SIZE, count, dtype, op)
            buffer, out = gpus.put(np.zeros_like(values[0])), gpus.put(np.zeros_like(values[0]))
            for result in (out, buffer):
                program = shared_program(transport, buffer, result, op)
                for _ in range(2):
                    fill(buffer, values[RANK], late=0.002 * (count % SIZE == RANK))
                    program()
                    np.testing.assert_array_equal(bits(gpus.peek(result)), bits(in_order(values, op)))
                    if result is out:
                        np.testing.assert_array_equal(bits(gpus.peek(buffer)), bits(values[RANK]))
                program.free()


@pytest.mark.paired(times=2)
@peer_only
@pytest.mark.parametrize("topology", NODES.values(), ids=NODES)
@pytest.mark.parametrize("algorithm", ["shared", "shared:tree", "ring", "recursive_doubling", "binary_blocks"])
def test_any_schedule_runs_in_peer_memory(transport, topology, algorithm):
    for op, dtype, count in (
        ("sum", "int64", 2011),
        ("avg", "float32", 5),
        ("prod", "bfloat16", 100),
        ("avg", "float64", 9),
    ):
        values = distinct(SIZE, count, dtype, op)
        buffer, out = gpus.put(np.zeros_like(values[0])), gpus.put(np.zeros_like(values[0]))
        for result in (out, buffer):
            program = shared_program(transport, buffer, result, op, algorithm, topology)
            for _ in range(2):
                fill(buffer, values[RANK], late=0.002)
                program()
                found = gpus.peek(result).view(values.dtype)
                check(found, values, op)
                np.testing.assert_array_equal(bits(found), COMM.bcast(bits(found)))


@peer_only
@pytest.mark.gpu_sample
def test_back_to_back_shared_runs_do_not_interfere(transport):
    values = distinct(SIZE, 5000, "int64")
    buffer, total = gpus.put(np.zeros(5000, np.int64)), values.sum(axis=0)
    program = shared_program(transport, buffer, buffer)
    for run in range(1, 25):
        fill(buffer, values[RANK] * run, late=0.004 * (run % SIZE == RANK))
        program()
        found = buffer.copy()
        buffer[...] = -1  # overwrite immediately: no other rank may still be reading or writing
        np.testing.assert_array_equal(found.get(), total * run)


@peer_only
def test_polled_shared_runs_match_blocking_runs(transport):
    values = distinct(SIZE, 4000, "int64").reshape(SIZE, 4, 1000)
    buffers = [gpus.put(np.zeros(1000, np.int64)) for _ in range(4)]
    programs = [shared_program(transport, buffer, buffer) for buffer in buffers]
    for turn in range(5):
        for number in np.roll(range(4), RANK + turn):
            fill(buffers[number], values[RANK, number], late=0.002)
            programs[number].start()
        unfinished = list(programs)
        while unfinished:
            unfinished = [program for program in unfinished if not program.test()]
        for number, buffer in enumerate(buffers):
            np.testing.assert_array_equal(gpus.peek(buffer), values[:, number].sum(axis=0))
    assert not programs[0].running


@peer_only
@pytest.mark.mpi(min_size=2)
def test_shared_run_does_not_complete_before_all_ranks_start(transport):
    buffer = gpus.put(np.full(100, RANK))
    program = shared_program(transport, buffer, buffer)
    if RANK != LAST:
        program.start()
        assert not any(program.test() for _ in range(100))
        with pytest.raises(RuntimeError, match="still running"):
            program()
    COMM.Barrier()
    if RANK == LAST:
        program.start()
    program.wait()
    assert (gpus.peek(buffer) == SIZE * LAST // 2).all()


@peer_only
@pytest.mark.mpi(min_size=2)
def test_mpi_makes_progress_while_a_rank_waits_for_the_device(transport):
    """The other ranks receive rank 0's large message only if rank 0 keeps driving MPI progress."""
    big = np.arange(1 << 20) + (RANK == 0)
    buffer = gpus.put(np.ones(10))
    program = shared_program(transport, buffer, buffer)
    requests = [COMM.Isend(big, rank) for rank in range(1, SIZE)] if RANK == 0 else []
    if RANK:
        COMM.Recv(big, 0)
        assert big[-1] == 1 << 20
    program()
    MPI.Request.Waitall(requests)
    assert (gpus.peek(buffer) == SIZE).all()


@peer_only
def test_freeing_a_shared_plan_releases_its_memory_unless_it_is_running(transport):
    buffer, other = gpus.put(np.zeros(100)), gpus.put(np.zeros(100))
    kept = [weakref.ref(array.base) for array in (buffer, other)]
    programs = [shared_program(transport, array, array) for array in (buffer, other)]
    programs[0]()
    programs[0].free()
    gpus.slow(DEVICE.current(), 0.01)
    programs[1].start()
    running = programs[1].running
    programs[1].free()
    del buffer, other
    COMM.Barrier()
    transport.exported.clear()
    assert [reference() is None for reference in kept] == [True, not running]
    with pytest.raises(RuntimeError, match="it was closed"):
        programs[0]()
    COMM.Barrier()


@peer_only
@cuda_emulation.only
@pytest.mark.mpi(min_size=2)
def test_failed_shared_run_keeps_its_memory_alive(transport):
    buffer = gpus.put(np.zeros(100))
    program, kept = shared_program(transport, buffer, buffer), weakref.ref(buffer.base)
    with gpus.new_stream():
        cuda_emulation.fail(DEVICE.current().raw)
        with pytest.raises(gpus.cupy.cuda.runtime.CUDARuntimeError):
            program()
    transport.exported.clear()
    del program, buffer
    gc.collect()
    assert kept() is not None
    COMM.Barrier()


@peer_only
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("topology", [NODES["one node"], NODES["two nodes"]], ids=["one node", "two nodes"])
def test_describe_reports_a_wait_in_peer_memory(transport, tmp_path, topology):
    seen = COMM.bcast(tmp_path / "seen")
    buffer = gpus.put(np.zeros(10))
    program = shared_program(transport, buffer, buffer, topology=topology)

    def look():
        while program.progress() is None or not re.search("its input ready", program.describe()):
            time.sleep(0.001)
        seen.with_suffix(".new").write_text(program.describe())
        seen.with_suffix(".new").rename(seen)

    if RANK == 0:
        threading.Thread(target=look).start()
    while RANK == LAST and not seen.exists():
        time.sleep(0.001)
    program()
    assert f"rank 0 of {SIZE} in shared (sum, float64, 80 bytes, run 1), step" in seen.read_text()
    assert program.progress() is None
    assert "between two runs" in program.describe()
