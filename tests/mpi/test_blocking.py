"""Blocking calls on host arrays: results, reuse of programs, and errors, over each way of moving the data."""

import gc
import linecache
import pickle
import pydoc
import random
import re
import sys
import threading
import time
import tracemalloc
import weakref

import numpy as np
import pytest
from mpi4py import MPI
from support.blocking_cases import (
    COLLECTIVES,
    CONTIGUOUS,
    NUMPY,
    PARTED,
    Case,
    algorithms_of,
    draw,
    reduced,
    run,
    run_collection,
    values_of,
)
from support.buffers import bits
from support.matrix import WHOLE

import hpcdist
from hpcdist.collectives.call import blocking
from hpcdist.collectives.call.blocking import calls_of
from hpcdist.collectives.choose import auto
from hpcdist.collectives.choose.auto import ENVIRONMENT
from hpcdist.collectives.choose.table import Bracket, Rule, Selection
from hpcdist.collectives.run.host.programs import SINGLE_COPY
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.kernels.extension import SWITCH
from hpcdist.kernels.reduce import HOST_DTYPES, ops_for
from hpcdist.schedule.unbound import Action
from hpcdist.transport import node_memory
from hpcdist.transport.mpi import transport_of

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
RANK, SIZE = COMM.rank, COMM.size
LAST = SIZE - 1
PLAIN = ("plain",)
several_ranks = pytest.mark.mpi(min_size=2)


@pytest.fixture(params=["one node", "no single copy", "two nodes", "a node each", "python"])
def medium(request, comm, monkeypatch):
    """Set `comm` up for one way of moving data. "two nodes" also has short segments, so that chunks take several."""
    if request.param == "no single copy":
        monkeypatch.setattr(blocking, "can_read", lambda probe: RANK != LAST)
    if request.param == "python":
        monkeypatch.setenv(SWITCH, "0")
    if request.param == "two nodes":
        transport = transport_of(comm)
        transport.topology, transport.eager_limit = tuple(rank % 2 for rank in range(SIZE)), 20_000
    if request.param == "a node each":
        transport_of(comm).topology = tuple(range(SIZE))
    return request.param


def error_of(comm, call, kind=ArgumentError):
    """Return the text of the error that `call` raises on all ranks, after checking that `comm` still works."""
    with pytest.raises(kind) as raised:
        call()
    assert comm.allgather(str(raised.value)) == [str(raised.value)] * SIZE
    run(comm, Case("allreduce", 7))
    return str(raised.value)


def program_of(comm, count):
    """Return the program that the communicator's only kind of call runs for `count` elements."""
    programs = calls_of(comm).programs
    (kind,) = programs._classes
    return programs.get(kind, count).program.code


def instructions_of(comm, count):
    return [instruction for stage in program_of(comm, count).stages for instruction in stage.instructions]


# --- results ---


@pytest.mark.sampled
@pytest.mark.extra_ranks(1, 4, 5, 8)
def test_random_calls_give_no_wrong_element(comm, medium):
    luck = random.Random(f"{medium}/{SIZE}")
    for _ in range(400 if WHOLE else 100 if SIZE <= 3 else 25):
        case = draw(luck, SIZE, largest=40_000)
        run(comm, case)
        run(comm, case.again(count=max(0, case.count - luck.randrange(5)), layouts=PLAIN))  # now a program exists
        run(comm, case.again(layouts=NUMPY))
        run(comm, case.again(layouts=CONTIGUOUS, planned=True))


@pytest.mark.sampled
def test_random_lists_and_dicts_match_the_library(comm, medium):
    for seed in range(200 if WHOLE else 40):
        run_collection(comm, seed)


@pytest.mark.parametrize("collective", PARTED)
def test_changing_counts_are_validated_in_python_only_for_a_new_size_class(comm, collective, monkeypatch):
    cases = [Case(collective, 40 * seed, unequal=True, seed=seed, layouts=PLAIN) for seed in range(30)]
    for case in cases:
        run(comm, case)
    if calls_of(comm).executor.compiled:
        monkeypatch.setattr(blocking, "validated", None)
    for case in cases:
        run(comm, case)


@pytest.mark.parametrize("collective", COLLECTIVES)
@pytest.mark.parametrize("count", [60, 1 << 15, (1 << 15) + 2 * SIZE])  # compiled code copies up to 256 KiB
def test_strided_arrays_of_a_known_call_are_copied_both_ways(comm, collective, count):
    for seed in range(8):
        run(comm, Case(collective, count, root=LAST, seed=seed // 2, layouts=NUMPY[1:] if seed % 2 else PLAIN))


def test_a_small_strided_array_and_mpi4pys_operators_need_no_python(comm, monkeypatch):
    array = np.ones((5, 3))
    hpcdist.allreduce(comm, array, "max")
    if calls_of(comm).executor.compiled:
        monkeypatch.setattr(blocking.BlockingCalls, "attempt", None)
    array[0] = RANK
    hpcdist.allreduce(comm, array.T[::2], MPI.MAX)
    assert array[0].tolist() == [LAST, RANK, LAST]


@pytest.mark.parametrize("dtype", ["int8", "int16", "int32", "int64", "uint64"])
@pytest.mark.parametrize("nbytes", [48, blocking.MOST_STAGED, blocking.MOST_STAGED + 16])
def test_a_repeated_integer_average_is_exact(comm, medium, dtype, nbytes, monkeypatch):
    limits = np.iinfo(dtype)
    for seed in range(3):
        shape = SIZE, 2, nbytes // 2 // np.dtype(dtype).itemsize
        arrays = np.random.default_rng(seed).integers(limits.min, limits.max, shape, dtype, endpoint=True)
        totals = arrays.astype(object).sum(0)
        assert (hpcdist.allreduce(comm, arrays[RANK], "avg") == np.sign(totals) * (abs(totals) // SIZE)).all()
        if nbytes <= blocking.MOST_STAGED and SIZE > 1:
            monkeypatch.setattr(blocking, "validated", None)


@several_ranks
def test_a_mismatch_of_known_calls_names_mpi4pys_operators(comm, medium):
    for op in (MPI.MAX, MPI.MIN):
        hpcdist.allreduce(comm, np.ones(7), op)
    assert "op=" not in error_of(comm, lambda: hpcdist.allreduce(comm, np.ones(7 - (RANK == LAST)), MPI.MAX))
    assert "op='min'" in error_of(comm, lambda: hpcdist.allreduce(comm, np.ones(7), MPI.MIN if RANK else MPI.MAX))


@several_ranks
def test_a_known_integer_average_keeps_its_checks(comm, medium):
    for count in (4, 5):
        hpcdist.allreduce(comm, np.zeros(count, int), "avg")
    array = np.full(4 + (RANK == LAST), RANK)
    assert "count=" in error_of(comm, lambda: hpcdist.allreduce(comm, array, "avg"))
    assert "op=" in error_of(comm, lambda: hpcdist.allreduce(comm, array[:4], "sum" if RANK == LAST else "avg"))
    array.flags.writeable = RANK != LAST
    assert "read-only" in error_of(comm, lambda: hpcdist.allreduce(comm, array[:4], "avg"))
    assert (array == RANK).all()


@several_ranks
def test_known_calls_with_copies_or_counts_outlast_a_late_rank(comm):
    strided, received = np.ones((3, 2)).T, np.zeros(SIZE)
    for delay in (0.0, 0.25):  # compiled code returns to Python after 0.2 s
        time.sleep(delay * (RANK == LAST))
        hpcdist.allreduce(comm, strided)
        time.sleep(delay * (RANK == LAST))
        hpcdist.allgather(comm, np.full(1, RANK + delay), out=received, counts=[1] * SIZE)
    assert (strided == SIZE**2).all()
    assert received.tolist() == [rank + 0.25 for rank in range(SIZE)]


@several_ranks
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"counts": [3, 1, *[2] * (SIZE - 2)]}, "counts do not match"),
        ({"counts": [5, -1, *[2] * (SIZE - 2)]}, "non-negative integers"),
        ({"counts": [2.0] * SIZE}, "non-negative integers"),
        ({"counts": None, "out_counts": None}, "do not make the same call"),
        ({"buffer": np.ones(2 * SIZE + 1)}, "its counts add up to"),
        ({"out": np.zeros(2 * SIZE - 1)}, "its counts add up to"),
        ({"out": np.frombuffer(bytes(16 * SIZE))}, "read-only"),
        ({"buffer": np.ma.ones(2 * SIZE)}, "MaskedArray"),
        (dict.fromkeys(["buffer", "out"], np.zeros(2 * SIZE)), "overlaps"),
    ],
)
def test_a_known_alltoall_with_counts_keeps_its_checks(comm, medium, change, message):
    valid = {"buffer": np.ones(2 * SIZE), "out": np.zeros(2 * SIZE), "counts": [2] * SIZE, "out_counts": [2] * SIZE}
    hpcdist.alltoall(comm, **valid)
    valid["out"][:] = 0
    assert message in error_of(comm, lambda: hpcdist.alltoall(comm, **(valid | change if RANK == LAST else valid)))
    assert not valid["out"].any()


@several_ranks
def test_known_calls_with_other_counts_or_strided_sizes_raise_on_all_ranks(comm, medium):
    counts, whole = [3, 5, *[0] * (SIZE - 2)], np.full(16, RANK)
    hpcdist.allgather(comm, np.zeros(8, int), counts=counts)
    hpcdist.allreduce(comm, np.zeros(8, int))
    own = counts[::-1] if RANK == LAST else counts
    assert "counts=" in error_of(comm, lambda: hpcdist.allgather(comm, whole[:8], counts=own))
    assert "count=" in error_of(comm, lambda: hpcdist.allreduce(comm, whole[:: 2 + (RANK == LAST)]))
    assert (whole == RANK).all()


@pytest.mark.sampled
@pytest.mark.parametrize("collective", COLLECTIVES)
def test_every_algorithm_serves_the_edges_of_its_size_classes(comm, medium, collective):
    names = ["auto", *algorithms_of(collective, SIZE) * (medium == "two nodes")]
    for algorithm in names:
        for count in (512, 0, 1, SIZE + 1, 1024, 513, 16_384, 8193, *[150_001] * (algorithm == "auto")):
            case = Case(collective, count, algorithm=algorithm, root=LAST, layouts=PLAIN)
            run(comm, case)
            run(comm, case.again(unequal=collective in PARTED))


@pytest.mark.paired(times=2)
@pytest.mark.parametrize("dtype", HOST_DTYPES.values(), ids=HOST_DTYPES)
def test_every_operator_of_a_dtype_is_exact(comm, medium, dtype):
    for op in ops_for(dtype):
        run(comm, Case("allreduce", 37, dtype, op))
        run(comm, Case("reduce", 20_001 // dtype.itemsize, dtype, op, "ring", root=SIZE // 2))
    run(comm, Case("allreduce", 40_001 // dtype.itemsize, dtype, ops_for(dtype)[-1]))


@pytest.mark.sampled
@pytest.mark.parametrize("dtype", ["bool", "uint8", "int16", "uint64", "complex64"])
def test_plans_support_the_host_only_dtypes_and_operators(comm, medium, dtype):
    for op in ops_for(np.dtype(dtype)):
        values = values_of(Case("allreduce", 0, np.dtype(dtype), op), SIZE, 5001)
        for algorithm in ("auto", "ring"):
            buffer = values[RANK].copy()
            plan = hpcdist.plan(comm, buffer.data, op=op, algorithm=algorithm)
            plan()
            plan.close()
            np.testing.assert_array_equal(buffer, reduced(values, op))


@pytest.mark.sampled
@pytest.mark.parametrize("dtype", ["float32", "complex64", "complex128"])
def test_rounded_results_have_the_same_bits_on_all_ranks(comm, medium, dtype):
    for count in (1, 3, 257, 9001):
        numbers = np.random.default_rng(RANK).normal(size=(2, count + RANK))
        values = (numbers[0] + 1j * numbers[1] if "complex" in dtype else numbers[0]).astype(dtype)
        for op in ("sum", "prod", "avg"):
            for algorithm in ("auto", "recursive_doubling"):
                found = bits(hpcdist.allreduce(comm, values.copy()[RANK:], op, algorithm).view(np.float32))
                np.testing.assert_array_equal(found, comm.bcast(found))


def test_own_part_of_the_whole_array_may_be_passed_as_the_other_argument(comm, medium):
    for _ in range(2):
        whole = np.full(5 * SIZE, RANK)
        mine = hpcdist.own_part(whole, RANK, SIZE)
        assert hpcdist.allgather(comm, mine, out=whole).tolist() == np.repeat(range(SIZE), 5).tolist()
        assert hpcdist.reduce_scatter(comm, whole, out=mine).tolist() == [RANK * SIZE] * 5


def test_ignored_arguments_may_have_another_dtype(comm):
    for _ in range(2):
        run(comm, Case("scatter", 4 * SIZE, np.dtype("int8"), layouts=PLAIN))
        whole, part = np.arange(4 * SIZE), np.zeros(4, np.int64)
        hpcdist.scatter(comm, np.zeros(1, np.int8) if RANK else whole, part)
        assert part.tolist() == whole[4 * RANK :][:4].tolist()


def test_calls_take_keywords_and_refuse_what_their_signature_refuses(comm):
    x = np.ones(4)
    for _ in range(2):
        assert hpcdist.allreduce(buffer=x, comm=comm, algorithm="auto", op="".join("max"), out=None) is x
        assert hpcdist.reduce_scatter(comm, np.ones((SIZE, 2)), counts=None).tolist() == [SIZE] * 2
    for arguments, keywords in (((), {}), ((x, "max", "auto", x), {}), ((x,), {"buffer": x}), ((x,), {"root": 0})):
        with pytest.raises(TypeError, match=r"allreduce\(\)"):
            hpcdist.allreduce(comm, *arguments, **keywords)
    assert pickle.loads(pickle.dumps(hpcdist.allreduce)) is weakref.ref(hpcdist.allreduce)() is hpcdist.allreduce
    page = pydoc.render_doc(hpcdist.allreduce, renderer=pydoc.plaintext)
    assert re.search(r"allreduce\(\s*comm: '?MPI\.Comm'?,\s+buffer", page)  # 3.14 wraps it and omits quotes


@pytest.mark.parametrize("collective", ["allgather", "reduce_scatter"])
def test_a_plan_takes_two_whole_arrays(comm, collective):
    buffer, out = np.full(5 * SIZE + 1, RANK + 1), np.zeros(5 * SIZE + 1, int)
    hpcdist.plan(comm, buffer, out, collective=collective)()
    wanted = RANK + 1 if collective == "allgather" else SIZE * (SIZE + 1) // 2
    assert set(hpcdist.own_part(out, RANK, SIZE)) == {wanted}
    assert collective != "allgather" or set(out) == {*range(1, SIZE + 1)}


@pytest.mark.parametrize("count", [np.int8(100), np.uint8(200), np.int16(20_000)])
def test_reduce_scatter_returns_the_own_part_if_the_total_overflows_the_type_of_the_counts(comm, count):
    whole = np.arange(SIZE * int(count))
    part = hpcdist.reduce_scatter(comm, whole.copy(), counts=np.full(SIZE, count))
    assert np.array_equal(part, SIZE * hpcdist.own_part(whole, RANK, SIZE))


def test_bytes_can_be_broadcast_into_a_bytearray(comm):
    assert hpcdist.bcast(comm, b"hello" if RANK == 0 else bytearray(5)) == b"hello"


def test_barrier_returns_only_after_all_ranks_have_entered(comm, medium, shared):
    for turn in range(3):
        (shared / f"{turn}-{RANK}").touch()
        hpcdist.barrier(comm)
        assert len(list(shared.glob(f"{turn}-*"))) == SIZE


@pytest.mark.sampled
@pytest.mark.extra_ranks(1, 4, 5, 8)
def test_random_delays_between_back_to_back_calls_change_no_result(comm, medium):
    luck, late = random.Random(1), random.Random(RANK)
    for turn in range(60):
        if late.random() < 0.2:
            time.sleep(late.random() * 0.002)
        run(comm, Case(luck.choice(COLLECTIVES), luck.choice([5, 600, 70_000]), seed=turn, layouts=PLAIN))


# --- reuse of programs ---


@pytest.mark.sampled
@pytest.mark.parametrize("algorithm", ["auto", "ring", "binary_blocks"])
def test_new_arrays_counts_and_size_classes_need_no_exchange(comm, medium, monkeypatch, algorithm):
    hpcdist.allreduce(comm, np.zeros(1))
    with monkeypatch.context() as patch:
        patch.setattr(transport_of(comm), "exchange", None)
        patch.setattr(transport_of(comm), "from_rank_0", None)
        for count in range(0, 40_000, 397):
            assert (hpcdist.allreduce(comm, np.ones(count), algorithm=algorithm) == SIZE).all()
    assert len(calls_of(comm).programs) <= 13  # one per power of two


@pytest.mark.compiled
@pytest.mark.parametrize("collective", COLLECTIVES)
def test_plain_arrays_of_a_known_size_class_skip_python_validation(comm, monkeypatch, collective):
    for seed in range(12):  # covers the in-place and out-of-place forms on every rank
        run(comm, Case(collective, 100 * SIZE, seed=seed, layouts=PLAIN))
    monkeypatch.setattr(blocking, "validated", None)
    for seed in range(12):
        run(comm, Case(collective, 100 * SIZE - seed, seed=seed, layouts=("plain", "offset", "buffer")))


@several_ranks
@pytest.mark.compiled
def test_large_shared_array_gets_a_plan_although_its_size_class_is_known(comm):
    count = 2 * blocking.ZERO_COPY_FROM // 8
    private, shared = np.frombuffer(bytearray(8 * count)), hpcdist.empty(count, np.float64, comm=comm)
    for array, plans in ((private, 0), (private, 0), (shared, 1)):
        array.fill(1)
        assert (hpcdist.allreduce(comm, array) == SIZE).all()
        assert len(calls_of(comm).plans.collectives) == plans


@several_ranks
@pytest.mark.compiled
@pytest.mark.parametrize("medium", ["one node", "no single copy"], indirect=True)
@pytest.mark.parametrize("collective", ["gather", "scatter", "alltoall"])
def test_large_chunks_are_copied_once_if_all_ranks_can_read_each_other(comm, medium, collective):
    count = SINGLE_COPY * SIZE
    run(comm, Case(collective, count, layouts=PLAIN))
    if medium == "one node" and not calls_of(comm).executor.banks.processes:
        pytest.skip("this system does not let the ranks read each other's memory")
    actions = {instruction.action for instruction in instructions_of(comm, count)}
    assert any(comm.allgather(Action.FETCH in actions)) == (medium == "one node")


@pytest.mark.long
@pytest.mark.sampled
def test_calls_keep_no_array_alive_and_memory_stays_flat(comm, medium):
    def calls(number):
        luck = random.Random(number)
        for _ in range(number):
            array = np.ones(luck.randrange(6000))
            hpcdist.allreduce(comm, array)
            kept = weakref.ref(array)
            del array
            assert kept() is None

    auto._fastest.cache_clear()  # its table might otherwise grow now, for the entries of earlier tests
    calls(100 if medium == "python" else 500)  # fills the caches for most size classes
    gc.collect()
    tracemalloc.start()
    try:
        calls(300 if medium == "python" else 2000)
        gc.collect()
        # Python's attribute cache keeps up to 4096 names, and NumPy creates new ones for each use of `array.ctypes`.
        (getattr(sys, "_clear_internal_caches", None) or sys._clear_type_cache)()
        # The watchdog's thread loads a source file the first time that it happens to find the main thread in it.
        held = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(False, linecache.__file__)])
        assert sum(trace.size for trace in held.traces) < 20_000, held.statistics("lineno")[:5]
    finally:
        tracemalloc.stop()


def test_a_rank_that_drops_its_programs_stays_in_step_with_the_others(comm, medium, monkeypatch):
    monkeypatch.setattr(blocking, "MAX_PROGRAMS", 2 if RANK == LAST else 100)
    for count in (1, 1000, 5000, 20_000) * 2:
        run(comm, Case("allreduce", count, algorithm="ring", layouts=PLAIN))
    assert len(calls_of(comm).programs) == (2 if RANK == LAST else 4)


@several_ranks
def test_size_classes_end_where_the_brackets_of_the_selection_table_end(comm, monkeypatch, tmp_path):
    brackets = (Bracket(1000, "tree"), Bracket(5004, "ring", 800), Bracket(None, "halving_doubling"))
    Selection((Rule(SIZE, 1, "int64", brackets),)).write(tmp_path / "table.json")
    monkeypatch.setenv(ENVIRONMENT, str(tmp_path / "table.json"))
    for count, name in ((125, "tree"), (126, "ring"), (625, "ring"), (626, "halving_doubling"), (124, "tree")):
        run(comm, Case("allreduce", count))
        assert program_of(comm, count).schedule.name == name
    monkeypatch.delenv(ENVIRONMENT)
    hpcdist.release(comm)
    run(comm, Case("allreduce", 125))
    assert program_of(comm, 125).schedule.name != "tree"


def test_unusable_selection_table_is_reported_until_it_is_repaired(comm, monkeypatch, tmp_path):
    monkeypatch.setenv(ENVIRONMENT, str(tmp_path / "table.json"))
    hpcdist.barrier(comm)
    for _ in range(2):
        with pytest.raises(ArgumentError, match="the selection table cannot be used"):
            hpcdist.allreduce(comm, np.ones(3))
    Selection(()).write(tmp_path / "table.json")
    run(comm, Case("allreduce", 3))


@several_ranks
@pytest.mark.parametrize("medium", ["two nodes", "a node each"], indirect=True)
@pytest.mark.parametrize("collective", [name for name in COLLECTIVES if name != "alltoall"])
def test_small_payload_rides_with_the_check_between_nodes(comm, medium, collective):
    for count, rides in ((6 * SIZE, True), (60_000 * SIZE, False)):
        run(comm, Case(collective, count))
        with_payload = [
            each for each in instructions_of(comm, count) if each.action is Action.SEND_CHECK and each.units
        ]
        assert any(comm.allgather(bool(with_payload))) == rides


@several_ranks
@pytest.mark.compiled
def test_calls_use_messages_if_shared_memory_is_full(comm, monkeypatch):
    monkeypatch.setattr(node_memory, "available_memory", lambda: 1000)
    for collective in COLLECTIVES:
        run(comm, Case(collective, 5000))
    assert "1000 B is available" in error_of(comm, lambda: hpcdist.bcast(comm, np.ones(3), algorithm="shared"))


@several_ranks
def test_waiting_rank_keeps_driving_mpi_for_a_blocked_sender(comm, medium):
    hpcdist.barrier(comm)
    letter = np.full(1 << 20, RANK)
    request = comm.Irecv(letter, 1) if RANK == 0 else MPI.REQUEST_NULL
    comm.Barrier()
    if RANK == 1:
        comm.Send(letter, 0)
    assert hpcdist.allreduce(comm, np.ones(1))[0] == SIZE
    request.Wait()
    assert (letter == (RANK or 1)).all()


# --- errors ---


@pytest.mark.sampled
@several_ranks
@pytest.mark.parametrize("known", [False, True], ids=["first", "known"])
@pytest.mark.parametrize("counts", [(10, 11), (10, 0), (10, 3000), (100_000, 10), (100_000, 100_001)], ids=str)
def test_different_counts_raise_on_all_ranks_and_change_no_array(comm, medium, counts, known):
    for name in ("allreduce", "bcast"):
        call = getattr(hpcdist, name)
        for count in counts * known:
            call(comm, np.zeros(count))
        buffer = np.full(counts[RANK == LAST], RANK + 1.0)
        said = error_of(comm, lambda call=call, buffer=buffer: call(comm, buffer))
        assert f"count={counts[0]}; rank {LAST}: count={counts[1]}." in said
        assert (buffer == RANK + 1).all()


@several_ranks
def test_a_barrier_does_not_match_another_collective(comm, medium):
    said = error_of(comm, lambda: hpcdist.barrier(comm) if RANK else hpcdist.allreduce(comm, np.zeros(0, np.uint8)))
    assert "rank 0: call='allreduce'" in said
    assert "call='barrier'" in said


@several_ranks
def test_different_unequal_counts_raise_on_all_ranks(comm, medium):
    counts = [3, 5, *[0] * (SIZE - 2)][:: -1 if RANK == LAST else 1]
    said = error_of(comm, lambda: hpcdist.allgather(comm, np.zeros(8), counts=counts))
    assert f"rank {LAST}: counts={(*[0] * (SIZE - 2), 5, 3)}" in said


@several_ranks
def test_alltoall_counts_that_do_not_pair_up_raise_on_all_ranks(comm, medium):
    expected = [3, 1, *[2] * (SIZE - 2)] if RANK == LAST else [2] * SIZE
    arrays = np.zeros(2 * SIZE), np.zeros(2 * SIZE)
    said = error_of(comm, lambda: hpcdist.alltoall(comm, *arrays, counts=[2] * SIZE, out_counts=expected))
    assert f"rank 0 has counts[{LAST}]=2, but rank {LAST} has out_counts[0]=3" in said
    how = {"collective": "alltoall", "counts": [2] * SIZE, "out_counts": expected}
    assert f"rank 0 has counts[{LAST}]=2, but" in error_of(comm, lambda: hpcdist.plan(comm, *arrays, **how))


def zeros(count=SIZE, dtype=float):
    return np.zeros(count, dtype)


def frozen():
    return np.frombuffer(bytes(8 * SIZE))


def overlapping(comm):
    whole = zeros(2 * SIZE + 1)
    hpcdist.allgather(comm, whole[2 * RANK + 1 :][:2], out=whole[:-1])


INVALID = {
    "op='band' is not supported for float64; choose from sum": lambda c: hpcdist.allreduce(c, zeros(), "band"),
    "op='max' is not supported for complex128": lambda c: hpcdist.reduce(c, zeros(1, complex), "max"),
    "op='avg' is not supported for bool": lambda c: hpcdist.allreduce(c, zeros(1, bool), "avg"),
    "dtype object, whose elements cannot be sent": lambda c: hpcdist.bcast(c, zeros(1, object)),
    "no bcast algorithm called 'rong'": lambda c: hpcdist.bcast(c, zeros(), algorithm="rong"),
    "buffer is read-only": lambda c: hpcdist.allreduce(c, b"1234"),
    "out is read-only": lambda c: hpcdist.allgather(c, zeros(1), out=frozen()),
    "gather needs out": lambda c: hpcdist.gather(c, zeros(1), None, RANK),
    "buffer must be a NumPy or CuPy array, not NoneType": lambda c: hpcdist.scatter(c, None, zeros(1), RANK),
    f"buffer has 2 elements, but this rank's part of the {SIZE} has 1": lambda c: hpcdist.allgather(
        c, zeros(2), out=zeros()
    ),
    f"out has 2 elements, but this rank's part of the {SIZE} has 1": lambda c: hpcdist.reduce_scatter(
        c, zeros(), out=zeros(2)
    ),
    "out is int64": lambda c: hpcdist.allgather(c, zeros(1), out=zeros(dtype=int)),
    "out overlaps buffer": overlapping,
    f"counts must be {SIZE} non-negative integers": lambda c: hpcdist.allgather(c, zeros(), counts=[-1] * SIZE),
    f"out_counts must be {SIZE} non-negative": lambda c: hpcdist.alltoall(c, zeros(), zeros(), counts=[1] * SIZE),
    f"buffer has {SIZE} elements, but its counts add up to 0": lambda c: hpcdist.allgather(
        c, zeros(), counts=[0] * SIZE
    ),
}


@pytest.mark.parametrize("said", INVALID)
def test_invalid_call_on_one_rank_raises_on_all_although_valid_ones_are_known(comm, said):
    hpcdist.allgather(comm, zeros(1), out=zeros())
    hpcdist.reduce_scatter(comm, zeros(), out=zeros(1))
    hpcdist.allreduce(comm, zeros(4, np.uint8))
    text = error_of(comm, lambda: INVALID[said](comm) if RANK == LAST else hpcdist.barrier(comm))
    assert text.startswith(f"rank {LAST}: ")
    assert said in text


def test_rank_that_cannot_allocate_scratch_memory_raises_on_all(comm, monkeypatch):
    def exhausted(*_, **__):
        raise MemoryError("no scratch memory")

    hpcdist.allreduce(comm, np.zeros(7, np.int64))
    if RANK == LAST:
        monkeypatch.setattr(calls_of(comm).executor, "load", exhausted)
    said = error_of(comm, lambda: hpcdist.allreduce(comm, np.zeros(9000), algorithm="ring"), AgreedError)
    assert said == f"rank {LAST}: the call cannot be set up: MemoryError: no scratch memory"


@several_ranks
@pytest.mark.compiled
@pytest.mark.parametrize("method", ["rest", "finish"])  # a signal handler may raise before `finish` begins
def test_interrupted_call_keeps_its_array_alive_and_blocks_further_calls(comm, monkeypatch, method):
    def interrupted(*_):
        raise KeyboardInterrupt

    hpcdist.allreduce(comm, np.zeros(4))
    if RANK == 0:
        monkeypatch.setattr(calls_of(comm).executor, method, interrupted)
        buffer = np.zeros(4)
        kept = weakref.ref(buffer)
        with pytest.raises(KeyboardInterrupt):
            hpcdist.allreduce(comm, buffer)
        del buffer
        gc.collect()
        assert kept() is not None
        with pytest.raises(RuntimeError, match="an earlier call on this communicator was interrupted"):
            hpcdist.allreduce(comm, np.zeros(4))
    comm.Barrier()


@several_ranks
@pytest.mark.parametrize("medium", ["a node each"], indirect=True)
@pytest.mark.parametrize("compiled", [pytest.param("1", marks=pytest.mark.compiled), "0"])
def test_closing_frees_the_requests_of_an_interrupted_call(comm, medium, monkeypatch, compiled):
    def interrupted(_):
        raise KeyboardInterrupt

    monkeypatch.setenv(SWITCH, compiled)
    hpcdist.allreduce(comm, np.zeros(4))
    if RANK == 0:
        executor, freed = calls_of(comm).executor, []
        monkeypatch.setattr(executor, "rest", interrupted)
        monkeypatch.setattr(executor.transport, "free_request", freed.append)
        with pytest.raises(KeyboardInterrupt):
            hpcdist.allreduce(comm, np.zeros(4))
        executor.close()
        assert freed
        executor.rest = None
        assert executor.need() is None  # otherwise a later pause of this rank would count as a deadlock
        for handle in freed:
            type(executor.transport).free_request(executor.transport, handle)
    comm.Barrier()


@several_ranks
def test_watchdog_description_names_the_call_and_the_awaited_rank(comm, medium, shared):
    """The other ranks join the call only after a thread on rank 0 has saved the watchdog's description."""
    hpcdist.allreduce(comm, np.zeros(10))
    running, seen = calls_of(comm).executor, shared / "seen"
    assert running.progress() is None

    def look():
        while running.progress() is None or not re.search(r"(for|from) rank [1-9]", text := running.describe()):
            time.sleep(0.001)
        (shared / "new").write_text(text)
        (shared / "new").rename(seen)

    if RANK == 0:
        threading.Thread(target=look).start()
    while RANK and not seen.exists():
        time.sleep(0.001)
    hpcdist.allreduce(comm, np.zeros(10))
    assert re.match(rf"rank 0 of {SIZE} in allreduce by \S+, sum of float64 \(80 bytes, call \d+\): ", seen.read_text())
    assert running.progress() is None
