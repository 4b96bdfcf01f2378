"""Single-node all-reduce of ordinary arrays through shared-memory bounce buffers."""

import gc
import random
import re
import threading
import time
import weakref

import numpy as np
import pytest
from mpi4py import MPI
from support.buffers import bits_of_numbers, check, distinct, in_order, special
from support.matrix import SELECTED, WHOLE

import hpcdist
from hpcdist import algorithms
from hpcdist.collectives.choose.situation import SMALL
from hpcdist.collectives.choose.table import Bracket, Rule, Selection
from hpcdist.collectives.run.host.banks import BANK_NBYTES, bank_nbytes_for, buffer_nbytes
from hpcdist.errors import ArgumentError
from hpcdist.kernels.extension import SWITCH
from hpcdist.kernels.reduce import DTYPES, OPS, binary
from hpcdist.schedule.hierarchy import Hierarchy
from hpcdist.transport import node_memory, shared_memory
from hpcdist.transport.mpi import transport_of

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.compiled]

COMM = MPI.COMM_WORLD
RANK, SIZE = COMM.rank, COMM.size
LAST = SIZE - 1
SEVERAL = list(range(SIZE))  # a topology with one node per rank


def around(nbytes, itemsize):
    """Return element counts just below, at and just above `nbytes`."""
    return {nbytes // itemsize + more for more in (-1, 0, 1)}


# --- results ---


@pytest.mark.sampled
@pytest.mark.extra_ranks(2, 4, 5, 8)
@pytest.mark.parametrize("dtype", DTYPES if WHOLE else ["int32", "bfloat16", "float64"])  # one per item size
def test_result_is_bitwise_equal_to_a_reduction_in_rank_order(comm, dtype):
    itemsize = DTYPES[dtype].itemsize
    few = {0, 1, SIZE - 1, SIZE + 1, *around(SMALL, itemsize), 3 * BANK_NBYTES // itemsize + 1}
    more = set() if SELECTED else around(BANK_NBYTES, itemsize) | around(3 * BANK_NBYTES, itemsize)
    for count in sorted(few | more):
        for op in OPS if count == SIZE + 1 or (WHOLE and count < 3000) else OPS[count % 5 :][:1]:
            values = distinct(SIZE, count, dtype, op)
            framed = np.zeros(count + 2, DTYPES[dtype])
            buffer = framed[1:-1]
            plan = hpcdist.plan(comm, buffer, op=op)
            assert plan.executor == "bounce_buffers"
            for _ in range(4):  # successive runs rotate through the slots
                buffer[:] = values[RANK]
                plan()
                np.testing.assert_array_equal(bits_of_numbers(buffer), bits_of_numbers(in_order(values, op)))
            assert not framed[[0, -1]].astype(bool).any()
            if count < 1000:  # larger counts overflow the 16-bit types
                check(buffer, values, op)
            plan.close()


@pytest.mark.parametrize("dtype", [name for name, dtype in DTYPES.items() if dtype.kind != "i"])
def test_signed_zeros_infinities_and_nans_are_identical_on_all_ranks(comm, dtype):
    for count in (1, 257, 20_011):
        with np.errstate(invalid="ignore"):  # ml_dtypes warns when it casts NaNs
            values = special(SIZE, count, dtype, seed=count)
        for op in OPS:
            buffer = values[RANK].copy()
            hpcdist.allreduce(comm, buffer, op)
            assert len(set(comm.allgather(buffer.tobytes()))) == 1
            with np.errstate(invalid="ignore"):
                got, wanted = buffer.astype(np.float64), in_order(values, op).astype(np.float64)
            np.testing.assert_array_equal(got, wanted)


def test_out_of_place_allreduce_preserves_the_input(comm):
    for count in (5, 5000, 200_001):
        values = distinct(SIZE, count, "int64")
        buffer, out = values[RANK].copy(), np.zeros(count, np.int64)
        plan = hpcdist.plan(comm, buffer, out)
        for _ in range(5):
            out[:] = -1
            plan()
            np.testing.assert_array_equal(out, values.sum(axis=0))
            np.testing.assert_array_equal(buffer, values[RANK])


def test_multidimensional_and_unaligned_arrays_are_reduced(comm):
    values = distinct(SIZE, 60_000, "float64")
    raw = np.zeros(8 * 60_000 + 1, np.uint8)
    odd = raw[1:].view(np.float64) if RANK == LAST else np.zeros(60_000)
    for buffer in (np.zeros((3, 100, 200)), odd.reshape(200, 300)):
        plan = hpcdist.plan(comm, buffer)
        for _ in range(3):
            buffer.reshape(-1)[:] = values[RANK]
            plan()
            np.testing.assert_array_equal(buffer.reshape(-1), in_order(values, "sum"))


def test_many_runs_of_more_rounds_than_banks_are_right(comm):
    values = distinct(SIZE, 15 * BANK_NBYTES // 8 + 3, "int64")
    buffer, total = np.zeros_like(values[0]), values.sum(axis=0)
    plan = hpcdist.plan(comm, buffer)
    for run in range(20):
        buffer[:] = values[RANK] + run
        plan()
        assert np.array_equal(buffer, total + SIZE * run)


def test_small_shared_arrays_also_use_bounce_buffers(comm):
    for count in (1, SMALL // 8, SMALL // 8 + 1):
        values = distinct(SIZE, count, "int64")
        buffer = hpcdist.empty(count, "int64", comm)
        plan = hpcdist.plan(comm, buffer)
        assert plan.algorithm == "shared"
        assert (plan.executor == "bounce_buffers") == (buffer.nbytes <= SMALL)
        for _ in range(5):
            buffer[:] = values[RANK]
            plan()
            np.testing.assert_array_equal(buffer, values.sum(axis=0))


# --- unsynchronized ranks ---


@pytest.mark.extra_ranks(2, 4, 5, 8)
@pytest.mark.parametrize("count", [3, 5000, 100_000])
def test_random_rank_delays_do_not_change_the_result(comm, count):
    values, luck = distinct(SIZE, count, "int64"), random.Random(f"{count}/{RANK}")
    buffer, total = np.zeros(count, np.int64), values.sum(axis=0)
    plan = hpcdist.plan(comm, buffer)
    for run in range(200):
        buffer[:] = values[RANK] + run
        if luck.random() < 0.1:
            time.sleep(luck.random() * 0.003)
        plan()
        assert np.array_equal(buffer, total + SIZE * run)


@pytest.mark.extra_ranks(2, 4, 5, 8)
def test_plans_started_in_different_orders_do_not_interfere(comm):
    values = distinct(SIZE, 4 * 50_000, "int64").reshape(SIZE, 4, 50_000)
    buffers = values[RANK].copy()
    plans = [hpcdist.plan(comm, buffer) for buffer in buffers]
    for turn in range(5):
        buffers[...] = values[RANK]
        for plan in (plans[RANK % 4 :] + plans[: RANK % 4])[:: -1 if turn % 2 else 1]:
            plan.start()
        unfinished = list(plans)
        while unfinished:
            unfinished = [plan for plan in unfinished if not plan.test()]
        np.testing.assert_array_equal(buffers, values.sum(axis=0))


@pytest.mark.long
def test_blocking_calls_of_all_sizes_share_one_bounce_buffer(comm):
    luck, late = random.Random(0), random.Random(RANK)
    hpcdist.allreduce(comm, np.zeros(BANK_NBYTES))
    allocations = len(transport_of(comm).shared_pool.allocations)
    for _ in range(150):
        count, op = luck.choice([1, 500, 5000, 40_000, 150_000]), luck.choice(["sum", "max"])
        values = distinct(SIZE, count, "int64") + luck.randrange(1000)
        buffer = values[RANK].copy()
        if late.random() < 0.1:
            time.sleep(late.random() * 0.003)
        hpcdist.allreduce(comm, buffer, op)
        np.testing.assert_array_equal(buffer, binary(op).reduce(values, axis=0))
    assert len(transport_of(comm).shared_pool.allocations) == allocations


def test_larger_call_does_not_invalidate_the_bounce_buffer_of_smaller_calls(comm):
    """After the large call, one rank rebinds the small call to another array while the others keep their binding."""
    values = distinct(SIZE, 2000, "int64")
    arrays = [np.zeros(2000, np.int64) for _ in range(2)]
    for turn in range(6):
        buffer = arrays[turn % 2 if RANK == 0 else 0]
        buffer[:] = values[RANK] + turn
        hpcdist.allreduce(comm, buffer)
        np.testing.assert_array_equal(buffer, values.sum(axis=0) + SIZE * turn)
        hpcdist.allreduce(comm, np.zeros(20_000 << turn))


def test_bounce_buffer_of_a_closed_plan_is_reused(comm):
    hpcdist.plan(comm, np.zeros(BANK_NBYTES)).close()
    allocations = len(transport_of(comm).shared_pool.allocations)
    for count in (10, 5000, 100_000, 10):
        values = distinct(SIZE, count, "int64")
        buffer = values[RANK].copy()
        plan = hpcdist.plan(comm, buffer)
        plan()
        np.testing.assert_array_equal(buffer, values.sum(axis=0))
        plan.close()
    assert len(transport_of(comm).shared_pool.allocations) == allocations


# --- when bounce buffers are selected ---


def test_release_frees_the_bounce_buffers_of_closed_plans(comm):
    hpcdist.release(comm)
    plans = [hpcdist.plan(comm, np.zeros(count)) for count in (10, 5000, 200_000)]
    assert hpcdist.release(comm) == 0
    for plan in plans:
        plan.close()
    assert hpcdist.release(comm) >= 3 * BANK_NBYTES
    assert len(transport_of(comm).shared_pool.allocations) == 0
    hpcdist.allreduce(comm, np.zeros(5000))


def test_auto_selects_bounce_buffers_on_one_node_and_reports_why(comm):
    for count in (1, 5000):
        plan = hpcdist.plan(comm, np.zeros(count))
        assert (plan.algorithm, plan.path) == ("shared", "host")
        assert plan.why == "the ranks of a node can use shared-memory bounce buffers"
        assert comm.allgather(plan.why) == [plan.why] * SIZE
    between_nodes = hpcdist.plan(comm, np.zeros(5), topology=SEVERAL).algorithm
    assert between_nodes in (*algorithms.ALLREDUCE, "recursive_multiplying:4")


def test_auto_falls_back_to_messages_without_compiled_code(comm, monkeypatch):
    monkeypatch.setenv(SWITCH, "0")
    plan = hpcdist.plan(comm, np.zeros(5000))
    assert plan.algorithm in algorithms.ALLREDUCE
    assert "bounce buffers are unavailable: they need compiled code on all ranks" in plan.why
    with pytest.raises(ArgumentError, match="and bounce buffers are unavailable: they need compiled code"):
        hpcdist.plan(comm, np.zeros(5000), algorithm="shared")


def test_full_shared_memory_reuses_a_free_bounce_buffer_or_falls_back_to_messages(comm, monkeypatch):
    hpcdist.plan(comm, np.zeros(5000)).close()
    monkeypatch.setattr(node_memory, "available_memory", lambda: 1000)
    plan = hpcdist.plan(comm, np.zeros(5000))
    assert plan.algorithm == "shared"
    plan()
    plan = hpcdist.plan(comm, np.zeros(5000))
    assert plan.algorithm in algorithms.ALLREDUCE
    assert "bounce buffers are unavailable: a bounce buffer takes" in plan.why
    assert comm.allgather(plan.why) == [plan.why] * SIZE
    with pytest.raises(ArgumentError, match="1000 B is available"):
        hpcdist.plan(comm, np.zeros(5000), algorithm="shared")


@pytest.mark.parametrize("bytes_free", [1000, buffer_nbytes(bank_nbytes_for(8 * 8000, Hierarchy([0] * SIZE))) - 1])
def test_auto_falls_back_to_messages_if_the_flags_do_not_fit(comm, monkeypatch, bytes_free):
    """Shared memory is too small either for the buffer itself or for the buffer and the flags together."""
    monkeypatch.setattr(node_memory, "available_memory", lambda: (node_memory.RESERVE + bytes_free) * SIZE)
    plan = hpcdist.plan(comm, np.zeros(8000))
    assert plan.algorithm in algorithms.ALLREDUCE
    assert "bounce buffers are unavailable: a bounce buffer takes" in plan.why
    plan()


def test_auto_sends_messages_once_the_bounce_buffers_of_a_process_fill_their_budget(comm, monkeypatch):
    monkeypatch.setattr(shared_memory, "BOUNCE_BUDGET", 0 if RANK == LAST else 1 << 30)
    assert "other plans and communicators have" in hpcdist.plan(comm, np.zeros(5000)).why
    assert hpcdist.plan(comm, np.zeros(5000), algorithm="shared").executor == "bounce_buffers"


def test_a_fallback_keeps_no_variable_of_the_caller_alive(comm, monkeypatch):
    def plan_beside_an_array():
        array = np.zeros(1)
        hpcdist.plan(comm, np.zeros(5000)).close()
        return weakref.ref(array)

    monkeypatch.setattr(shared_memory, "BOUNCE_BUDGET", 0)
    gc.disable()
    try:
        assert plan_beside_an_array()() is None
    finally:
        gc.enable()


def table(algorithm):
    rule = Rule(SIZE, 1, "float64", (Bracket(None, algorithm),))
    return Selection((rule,), path="a table")


def test_selection_table_can_prefer_messages(comm):
    plan = hpcdist.plan(comm, np.zeros(5000), selection=table("ring"))
    assert (plan.algorithm, "a table selects it" in plan.why) == ("ring", True)
    plan = hpcdist.plan(comm, np.zeros(5000), selection=table("shared"))
    assert (plan.algorithm, "a table selects it" in plan.why) == ("shared", True)
    plan = hpcdist.plan(comm, np.zeros(5000, np.float32), selection=table("ring"))
    assert (plan.algorithm, "no rule for" in plan.why) == ("shared", True)


@pytest.mark.parametrize("name", ["shared", "shared:ring"])
def test_table_that_selects_unavailable_bounce_buffers_falls_back_to_the_cost_model(comm, monkeypatch, name):
    monkeypatch.setenv(SWITCH, "0")
    plan = hpcdist.plan(comm, np.zeros(5000), selection=table(name))
    assert plan.algorithm in algorithms.ALLREDUCE
    assert plan.why.startswith(f"{name} is not used although a table selects it")
    assert "bounce buffers are unavailable" in plan.why
    assert "lowest predicted time" in plan.why


# --- the watchdog ---


@pytest.mark.parametrize("count", [10, 100_000])
def test_watchdog_names_the_awaited_rank(comm, tmp_path, count):
    """The last rank joins the run only after a thread on rank 0 has saved the watchdog's description."""
    seen = comm.bcast(tmp_path / "seen")
    plan = hpcdist.plan(comm, np.zeros(count))
    assert plan.bound.progress() is None

    def look():
        while plan.bound.progress() is None or not re.search(f"rank {LAST} to have started", plan.bound.describe()):
            time.sleep(0.001)
        seen.with_suffix(".new").write_text(plan.bound.describe())
        seen.with_suffix(".new").rename(seen)

    if RANK == 0:
        threading.Thread(target=look).start()
    while RANK == LAST and not seen.exists():
        time.sleep(0.001)
    plan()
    name = "one_shot" if 8 * count <= SMALL else "two_shot:1"
    wanted = f"{name} (sum, float64, {8 * count} bytes, run 1), waits for rank {LAST} to have started"
    assert wanted in seen.read_text()
    assert plan.bound.progress() is None
