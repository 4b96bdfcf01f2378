"""The executor with threads as ranks: every algorithm, dtype and operation, without MPI or buffered sends."""

import gc
import weakref

import numpy as np
import pytest
from support.buffers import bits, check, distinct, special
from support.thread_transport import ThreadWorld

from hpcdist import algorithms
from hpcdist.collectives.agree.signature import accumulator_format
from hpcdist.collectives.run.averaged import Averaged
from hpcdist.collectives.run.bind import BoundProgram
from hpcdist.collectives.run.lifecycle import BLOCKED
from hpcdist.kernels.reduce import DTYPES, OPS
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.ir import Rows, Schedule, Step
from hpcdist.schedule.lower import lower
from hpcdist.transport import TransferError

FLOATS = [name for name, dtype in DTYPES.items() if dtype.kind != "i"]
BUFFERED = 1 << 30
SIZES = (*range(1, 17), 24, 32)


def bind(schedule, transport, buffer, segment=1 << 20, **how):
    """Lower `schedule` for this rank and bind it to `buffer`."""
    source, room = how.get("source"), accumulator_format(buffer.dtype, how.get("op", "sum"), at_once=False)
    chunk_map = ChunkMap.near_equal(schedule, buffer.size, 0 if source is None else source.size)
    if room.each > 1:
        chunk_map = chunk_map.stretched(room.each)
    program = lower(schedule, transport.rank, chunk_map, segment, average=room.op == "avg")
    if room == (1, buffer.dtype, how.get("op", "sum")):
        return BoundProgram(program, transport, buffer, **how)
    array, source = np.empty(room.each * buffer.size, room.dtype), how.pop("copy_from", buffer)
    inner = BoundProgram(program, transport, array, **how | {"op": room.op})
    return Averaged(inner, array, source, buffer, transport.size, None)


def run(schedule, values, *, op="sum", segment=1 << 20, eager=0):
    """Run once on copies of `values` [size, count] and return every rank's result [size, count]."""
    results = values.copy()
    ThreadWorld(schedule.size, eager).run(
        lambda transport: bind(schedule, transport, results[transport.rank], segment, op=op)()
    )
    return results


def assert_same_bits(results):
    np.testing.assert_array_equal(bits(results), np.broadcast_to(bits(results[0]), results.shape))


def two_per_node(size):
    """Assign ranks round-robin to nodes of two; the last node has one rank if size is odd."""
    nodes = (size + 1) // 2
    return [rank % nodes for rank in range(size)]


def counts(size):
    """Return element counts near the world size, fewer for large worlds; the last count gives unequal chunks."""
    return sorted({0, 1, size - 1, size, 3 * size + 1} if size <= 8 else {size - 1, 3 * size + 1})


@pytest.mark.sampled
@pytest.mark.paired(times=2)
@pytest.mark.parametrize(
    ("size", "eager"), [*((size, 0) for size in SIZES), *((size, BUFFERED) for size in (2, 3, 5, 8, 13, 24))]
)
@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
def test_every_rank_gets_the_sum(name, size, eager):
    schedule = algorithms.allreduce(name, size, two_per_node(size))
    for count in counts(size):
        values = distinct(size, count, "int64")
        results = run(schedule, values, eager=eager, segment=2)
        np.testing.assert_array_equal(results, np.broadcast_to(values.sum(axis=0), results.shape))


@pytest.mark.sampled
@pytest.mark.paired(times=4)
@pytest.mark.parametrize("op", OPS)
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
def test_every_dtype_and_op_is_correct_and_identical_on_all_ranks(name, dtype, op):
    for size, count in ((2, 1), (3, 7), (5, 13)):
        values = distinct(size, count, dtype, op)
        results = run(algorithms.allreduce(name, size, two_per_node(size)), values, op=op)
        check(results[0], values, op)
        assert_same_bits(results)


@pytest.mark.sampled
@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
@pytest.mark.parametrize("size", [3, 6, 8])
def test_order_dependent_sums_are_bitwise_identical_on_all_ranks(name, size):
    values = np.random.default_rng(size).normal(size=(size, 1000)).astype(np.float32)
    results = run(algorithms.allreduce(name, size, two_per_node(size)), values, segment=64)
    assert_same_bits(results)
    check(results[0], values, "sum")


@pytest.mark.sampled
@pytest.mark.paired(times=3)
@pytest.mark.parametrize("op", OPS)
@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
def test_signed_zeros_infinities_and_nans_are_identical_on_all_ranks(name, dtype, op):
    for size, segment in ((4, 1), (4, 100), (5, 37)):
        values = special(size, 97, dtype)
        results = run(algorithms.allreduce(name, size, two_per_node(size)), values, op=op, segment=segment)
        assert_same_bits(results)
        assert np.isnan(results[0][np.isnan(values).any(axis=0)]).all()


@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
def test_a_zero_keeps_its_sign(name):
    values = np.full((5, 6), -0.0)
    values[2, 3:] = 0.0
    results = run(algorithms.allreduce(name, 5, two_per_node(5)), values)
    np.testing.assert_array_equal(np.signbit(results), [[True] * 3 + [False] * 3] * 5)


@pytest.mark.sampled
@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
def test_result_is_bitwise_independent_of_segment_size(name):
    schedule = algorithms.allreduce(name, 5, two_per_node(5))
    values = distinct(5, 31, "float32")
    whole = run(schedule, values)
    for segment in (1, 2, 3, 7, 30):
        np.testing.assert_array_equal(bits(run(schedule, values, segment=segment)), bits(whole))


def test_bound_program_can_be_rerun_on_new_buffer_contents():
    schedule, values = algorithms.ring(4), distinct(4, 10, "int64")

    def rank_main(transport):
        buffer = values[transport.rank].copy()
        program = bind(schedule, transport, buffer, segment=2)
        seen = []
        for run in range(5):
            program()
            seen.append(buffer.copy())
            buffer[:] = values[transport.rank] * (run + 2)
        return seen

    for seen in ThreadWorld(4).run(rank_main):
        np.testing.assert_array_equal(seen, np.outer(range(1, 6), values.sum(axis=0)))


def test_out_of_place_run_preserves_the_input_and_rereads_it():
    schedule, values = algorithms.halving_doubling(3), distinct(3, 7, "int64")

    def rank_main(transport):
        buffer, out = values[transport.rank].copy(), np.zeros(7, np.int64)
        program = bind(schedule, transport, out, copy_from=buffer)
        program()
        first = out.copy()
        np.testing.assert_array_equal(buffer, values[transport.rank])
        buffer *= 3
        program()
        return first, out

    for first, second in ThreadWorld(3).run(rank_main):
        np.testing.assert_array_equal(first, values.sum(axis=0))
        np.testing.assert_array_equal(second, 3 * values.sum(axis=0))


def test_multidimensional_buffers_are_reduced_elementwise():
    values = distinct(3, 24, "int32").reshape(3, 2, 3, 4)
    np.testing.assert_array_equal(run(algorithms.ring(3), values), np.broadcast_to(values.sum(axis=0), values.shape))


@pytest.mark.sampled
@pytest.mark.parametrize("eager", [0, BUFFERED], ids=["unbuffered", "buffered"])
@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
def test_nonblocking_run_matches_the_blocking_result(name, eager):
    schedule, values = algorithms.allreduce(name, 5, two_per_node(5)), distinct(5, 12, "int64")

    def rank_main(transport):
        buffer = values[transport.rank].copy()
        program = bind(schedule, transport, buffer, segment=2)
        for _ in range(2):
            buffer[:] = values[transport.rank]
            program.start()
            if transport.rank % 2:
                while not program.test():
                    pass
            program.wait()
            assert program.test()
        return buffer

    for buffer in ThreadWorld(5, eager).run(rank_main):
        np.testing.assert_array_equal(buffer, values.sum(axis=0))


def test_programs_with_distinct_tags_run_concurrently():
    names = algorithms.ALLREDUCE
    values = distinct(4, 9 * len(names), "int64").reshape(4, len(names), 9)

    def rank_main(transport):
        buffers = values[transport.rank].copy()
        schedules = [algorithms.allreduce(name, 4) for name in names]
        programs = [bind(s, transport, b, tag=t) for t, (s, b) in enumerate(zip(schedules, buffers, strict=True))]
        for program in programs:
            program.start()
        unfinished = programs[transport.rank :] + programs[: transport.rank]
        while unfinished:
            unfinished = [program for program in unfinished if not program.test()]
        return buffers

    for buffers in ThreadWorld(4).run(rank_main):
        np.testing.assert_array_equal(buffers, values.sum(axis=0))


def test_running_program_cannot_be_started_again():
    def rank_main(transport):
        program = bind(algorithms.ring(2), transport, np.arange(4))
        if transport.rank == 0:
            program.start()
            with pytest.raises(RuntimeError, match="still running"):
                program.start()
            program.wait()
        else:
            program()

    ThreadWorld(2).run(rank_main)


def test_describe_works_after_the_last_operation():
    """The watchdog thread may call describe() at that moment."""
    program = bind(algorithms.ring(1), ThreadWorld(1).run(lambda t: t)[0], np.arange(4))
    program.insert(0, lambda: None)  # so that Python runs it
    program._state = BLOCKED
    program._runner.position = len(program._calls)
    assert program.describe().endswith("is between two runs")


def test_freed_program_cannot_run():
    program = bind(algorithms.ring(1), ThreadWorld(1).run(lambda t: t)[0], np.arange(4))
    program.free()
    with pytest.raises(RuntimeError, match="closed"):
        program()


@pytest.mark.parametrize("op", ["sum", "avg"])
def test_freed_program_releases_its_buffers(op):
    buffers = [np.arange(4), np.arange(4)]
    kept = [weakref.ref(buffer) for buffer in buffers]
    program = bind(algorithms.ring(1), ThreadWorld(1).run(lambda t: t)[0], buffers[0], copy_from=buffers[1], op=op)
    program()
    program.free()
    buffers.clear()
    gc.collect()
    assert [reference() for reference in kept] == [None, None]
    assert program.progress() is None
    assert "between two runs" in program.describe()


def test_message_length_mismatch_reports_both_lengths():
    """The ranks use different counts; the collectives would reject that before binding."""

    def rank_main(transport):
        program = bind(algorithms.recursive_doubling(2), transport, np.zeros(4 + transport.rank))
        with pytest.raises(TransferError) as raised:
            program()
        for again in (program, program.start, program.test, program.wait):
            with pytest.raises(RuntimeError, match="cannot run: its last run ended"):
                again()
        return str(raised.value)

    first, second = ThreadWorld(2).run(rank_main)
    assert "rank 1 sent 40 bytes but 32 were expected" in first
    assert "rank 0 sent 32 bytes but 40 were expected" in second


def test_circular_wait_times_out_in_thread_world():
    """ThreadWorld itself detects a rank that waits for a message that never arrives."""

    def rank_main(transport):
        transport.receive(np.zeros(1), 1 - transport.rank, 0).start()
        request = transport.receive(np.zeros(1), 1 - transport.rank, 1)
        request.start()
        request.wait()

    with pytest.raises(TimeoutError, match="no message from rank 1 to rank 0"):
        ThreadWorld(2, patience=0.05).run(rank_main)


@pytest.mark.parametrize("size", [1, 2, 3, 5, 8, 13])
@pytest.mark.parametrize("segment", [1, 100])
def test_alltoall_moves_every_part_to_its_rank_and_place(size, segment):
    values = distinct(size, 3 * size, "int64")

    def rank_main(transport):
        out, source = np.full(3 * size, -1), values[transport.rank].copy()
        bind(algorithms.pairwise(size), transport, out, segment, source=source)()
        np.testing.assert_array_equal(source, values[transport.rank])
        return out

    results = ThreadWorld(size).run(rank_main)
    wanted = values.reshape(size, size, 3).transpose(1, 0, 2).reshape(size, -1)
    np.testing.assert_array_equal(results, wanted)


@pytest.mark.parametrize("op", ["sum", "avg"])
@pytest.mark.parametrize("root", range(5))
def test_reduce_leaves_the_result_at_the_root(root, op):
    values = distinct(5, 11, "int64")
    check(run(algorithms.reduce(5, root), values, op=op)[root], values, op)


@pytest.mark.parametrize("root", range(5))
def test_bcast_copies_the_root_buffer_to_all_ranks(root):
    values = distinct(5, 11, "int64")
    results = run(algorithms.bcast(5, root), values)
    np.testing.assert_array_equal(results, np.broadcast_to(values[root], results.shape))


@pytest.mark.parametrize("op", ["sum", "avg"])
@pytest.mark.parametrize("name", ["ring", "direct", "halving_doubling", "binary_blocks"])
def test_reduce_scatter_leaves_part_r_at_rank_r(name, op):
    values = distinct(4, 11, "int64")
    results = run(algorithms.reduce_scatter(name, 4), values, op=op)
    parts = [results[rank, 11 * rank // 4 : 11 * (rank + 1) // 4] for rank in range(4)]
    check(np.concatenate(parts), values, op)


@pytest.mark.parametrize("name", ["ring", "direct", "halving_doubling", "binary_blocks"])
def test_allgather_copies_each_ranks_part_to_all_ranks(name):
    values = distinct(4, 11, "int64")
    results = run(algorithms.allgather(name, 4), values)
    wanted = np.concatenate([values[rank, 11 * rank // 4 : 11 * (rank + 1) // 4] for rank in range(4)])
    np.testing.assert_array_equal(results, np.broadcast_to(wanted, results.shape))


def test_sends_read_the_state_before_the_receives_of_their_step():
    """Two ranks swap a chunk in place: neither may overwrite its chunk before sending it."""
    swap = Schedule("swap", 2, 1, (Step.of(Rows.of([0, 1], [1, 0], 0, reduce=False)),))
    values = distinct(2, 6, "int64")
    np.testing.assert_array_equal(run(swap, values, segment=2), values[::-1])
