"""All-reduce of hpcdist.empty arrays in node-shared memory, with and without compiled flags."""

import re
import threading
import time

import numpy as np
import pytest
from mpi4py import MPI
from shared_arrays import COMM, LAST, RANK, SIZE, comm, filled, waiting
from support.buffers import bits, bits_of_numbers, check, distinct, in_order, special

import hpcdist
from hpcdist import algorithms
from hpcdist.collectives.agree.call_info import is_shared
from hpcdist.collectives.call import blocking
from hpcdist.collectives.choose.situation import LEAST_WITHOUT_FLAGS
from hpcdist.errors import ArgumentError
from hpcdist.kernels.reduce import DTYPES, OPS

__all__ = ["comm", "waiting"]  # fixtures

pytestmark = pytest.mark.mpi
FLOATS = [name for name, dtype in DTYPES.items() if dtype.kind != "i"]
NODES = {
    "one node": [0] * SIZE,
    "two nodes": [int(rank > SIZE // 2) for rank in range(SIZE)],
    "cyclic": [rank % 3 for rank in range(SIZE)],
    "a node each": list(range(SIZE)),
}


def same_everywhere(array, comm):
    return all(other == array.tobytes() for other in comm.allgather(array.tobytes()))


# --- results ---


@pytest.mark.sampled
@pytest.mark.extra_ranks(1, 4, 5, 8)
@pytest.mark.parametrize("dtype", DTYPES)
def test_result_is_bitwise_equal_to_a_reduction_in_rank_order(comm, dtype):
    array = hpcdist.empty(20_011, dtype, comm)
    for count in sorted({0, 1, SIZE - 1, SIZE + 1, 20_011}):
        buffer = array[:count]
        for op in OPS:
            values = distinct(SIZE, count, dtype, op)
            buffer[:] = values[RANK]
            plan = hpcdist.plan(comm, buffer, op=op, algorithm="shared")
            plan()
            np.testing.assert_array_equal(bits_of_numbers(buffer), bits_of_numbers(in_order(values, op)))
            if count < 1000:  # larger counts overflow the 16-bit types
                check(buffer, values, op)
            plan.close()


@pytest.mark.sampled
@pytest.mark.parametrize("dtype", FLOATS)
def test_signed_zeros_infinities_and_nans_are_identical_on_all_ranks(comm, dtype):
    array = hpcdist.empty(20_011, dtype, comm)
    for count in (1, 257, 20_011):
        with np.errstate(invalid="ignore"):  # ml_dtypes warns when it casts NaNs
            values = special(SIZE, count, dtype, seed=count)
        for op in OPS:
            buffer = array[:count]
            buffer[:] = values[RANK]
            hpcdist.allreduce(comm, buffer, op, "shared")
            assert same_everywhere(buffer, comm)
            with np.errstate(invalid="ignore"):
                got, wanted = buffer.astype(np.float64), in_order(values, op).astype(np.float64)
            np.testing.assert_array_equal(got, wanted)
            if op in ("sum", "avg", "prod"):  # max and min leave the sign of zeros and NaNs unspecified
                number = ~np.isnan(wanted)
                np.testing.assert_array_equal(np.signbit(got[number]), np.signbit(wanted[number]))


def test_sum_preserves_negative_zero_and_nan_payload(comm):
    nan = np.array([0x7FC0_1234], np.uint32).view(np.float32)
    values = np.full((SIZE, 5000), -0.0, np.float32)
    values[np.arange(5000) % SIZE, np.arange(5000)] = np.where(np.arange(5000) % 3 == 0, nan, -0.0)
    buffer = filled(comm, values)
    hpcdist.allreduce(comm, buffer)
    np.testing.assert_array_equal(bits(buffer), bits(in_order(values, "sum")))
    assert (bits(buffer[::3]) == 0x7FC0_1234).all()


@pytest.mark.sampled
@pytest.mark.extra_ranks(1, 4, 5, 8)
@pytest.mark.paired(times=2)
@pytest.mark.parametrize("topology", NODES.values(), ids=NODES)
@pytest.mark.parametrize("outer", ["", ":ring"])
def test_shared_uses_memory_within_nodes_and_messages_between_them(comm, topology, outer):
    for op, dtype, count in (("sum", "int64", 2011), ("avg", "float32", 5), ("prod", "bfloat16", 100)):
        values = distinct(SIZE, count, dtype, op)
        buffer = filled(comm, values)
        name = f"shared{outer}"
        plan = hpcdist.plan(comm, buffer, op=op, algorithm=name, topology=topology, segment_nbytes=8192)
        for _ in range(3):
            buffer[:] = values[RANK]
            plan()
            check(buffer, values, op)
        assert same_everywhere(buffer, comm)
        assert plan.algorithm == name
        assert plan.schedule.name == ("one_shot" if plan.executor == "bounce_buffers" else name)
        plan.close()


def test_empty_supports_any_shape(comm):
    for shape in ((), (1,), (3, 4, 5), (0, 7), 12):
        buffer = hpcdist.empty(shape, np.int64, comm)
        assert buffer.shape == np.empty(shape).shape
        buffer[...] = RANK
        assert hpcdist.allreduce(comm, buffer) is buffer
        assert (buffer == SIZE * LAST // 2).all()


def test_out_of_place_allreduce_preserves_the_input(comm):
    values = distinct(SIZE, 3000, "int64")
    out, shared = hpcdist.empty(3000, "int64", comm), filled(comm, values)
    for buffer in (shared, values[RANK].copy()):
        for topology in NODES.values():
            out[:] = -1
            plan = hpcdist.plan(comm, buffer, out, algorithm="shared", topology=topology)
            plan()
            plan.close()
            np.testing.assert_array_equal(out, values.sum(axis=0))
            np.testing.assert_array_equal(buffer, values[RANK])
        out[:] = -1
        assert hpcdist.allreduce(comm, buffer, algorithm="shared", out=out) is out
        np.testing.assert_array_equal(out, values.sum(axis=0))


@pytest.mark.sampled
@pytest.mark.parametrize("topology", [*NODES.values(), [*range(SIZE)]], ids=[*NODES, "each alone"])
@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "int64"])
def test_shared_input_is_reduced_into_a_separate_shared_output(comm, dtype, topology):
    for op in ("sum", "max"):
        values = distinct(SIZE, 1300, dtype, op)
        buffer, out = filled(comm, values), hpcdist.empty(1300, values.dtype, comm)
        for name in ("shared", "shared:ring"):
            out[:] = 0
            plan = hpcdist.plan(comm, buffer, out, op=op, algorithm=name, topology=topology)
            plan()
            check(out, values, op)
            np.testing.assert_array_equal(buffer, values[RANK])
            plan.close()


# --- races ---


@pytest.mark.sampled
@pytest.mark.extra_ranks(1, 4, 5, 8)
@pytest.mark.parametrize("topology", NODES.values(), ids=NODES)
@pytest.mark.parametrize("count", [1, 50_000])
def test_back_to_back_runs_do_not_see_stale_values(comm, count, topology):
    values = distinct(SIZE, count, "int64")
    buffer, total = hpcdist.empty(count, "int64", comm), values.sum(axis=0)
    plan = hpcdist.plan(comm, buffer, algorithm="shared", topology=topology)
    for run in range(1, 25):
        buffer[:] = values[RANK] * run
        plan()
        wrong = np.flatnonzero(buffer != total * run)
        buffer[:] = -1  # overwrite immediately: no other rank may still be reading
        assert not wrong.size, (run, wrong)
    plan.close()


def test_polled_run_matches_a_blocking_run(comm):
    values = distinct(SIZE, 20_000, "int64")
    buffer = hpcdist.empty(20_000, "int64", comm)
    for topology in NODES.values():
        plan = hpcdist.plan(comm, buffer, algorithm="shared", topology=topology)
        for _ in range(5):
            buffer[:] = values[RANK]
            plan.start(progress="calls")  # a progress thread could finish before plan() is called below
            if plan.running:
                with pytest.raises(RuntimeError, match="still running"):
                    plan()
            if RANK % 2:
                while not plan.test():
                    pass
            plan.wait()
            assert plan.test()
            np.testing.assert_array_equal(buffer, values.sum(axis=0))
        plan.close()


def test_run_does_not_complete_before_all_ranks_have_started(comm):
    buffer = hpcdist.empty(100, "int64", comm)
    buffer[:] = RANK
    plan = hpcdist.plan(comm, buffer, algorithm="shared")
    if RANK != LAST:
        plan.start()
        assert not any(plan.test() for _ in range(100))
    COMM.Barrier()
    if RANK == LAST:
        plan.start()
    plan.wait()
    assert (buffer == SIZE * LAST // 2).all()


@pytest.mark.extra_ranks(1, 4, 5, 8)
def test_plans_started_in_different_orders_do_not_interfere(comm):
    values = distinct(SIZE, 4000, "int64").reshape(SIZE, 4, 1000)
    buffers = filled(comm, values)
    plans = [hpcdist.plan(comm, buffer, algorithm="shared") for buffer in buffers]
    for turn in range(5):
        buffers[...] = values[RANK]
        for plan in (plans[RANK % 4 :] + plans[: RANK % 4])[:: -1 if turn % 2 else 1]:
            plan.start()
        unfinished = list(plans)
        while unfinished:
            unfinished = [plan for plan in unfinished if not plan.test()]
        np.testing.assert_array_equal(buffers, values.sum(axis=0))


def test_alternating_plans_on_overlapping_slices_are_correct(comm):
    values = distinct(SIZE, 3000, "int64")
    buffer = hpcdist.empty(3000, "int64", comm)
    low, high = buffer[:2000], buffer[1000:]
    plans = [hpcdist.plan(comm, part, op="max", algorithm="shared") for part in (low, high)]
    for turn in range(10):
        buffer[:] = values[RANK] + turn
        for plan in plans:
            plan()
        np.testing.assert_array_equal(buffer, values.max(axis=0) + turn)


def test_waiting_in_shared_memory_still_progresses_mpi_messages(comm):
    """The other ranks receive the large message only if rank 0 keeps driving MPI progress."""
    big = np.arange(1 << 20) + (RANK == 0)
    buffer = hpcdist.empty(10, "int64", comm)
    buffer[:] = 1
    plan = hpcdist.plan(comm, buffer, algorithm="shared")
    requests = [comm.Isend(big, rank) for rank in range(1, SIZE)] if RANK == 0 else []
    if RANK:
        comm.Recv(big, 0)
        assert big[-1] == 1 << 20
    plan()
    MPI.Request.Waitall(requests)
    assert (buffer == SIZE).all()


# --- which arrays count as shared ---


@pytest.mark.extra_ranks(1, 4, 5, 8)
def test_auto_selects_shared_for_shared_arrays(comm, waiting):
    for count in (1, LEAST_WITHOUT_FLAGS):
        plan = hpcdist.plan(comm, hpcdist.empty(count, "float64", comm))
        small = waiting == "messages" and count == 1
        assert (plan.algorithm == "shared") == (SIZE > 1 and not small)
        assert ("messages are faster" in plan.why) == small
        assert comm.allgather((plan.algorithm, plan.why)) == [(plan.algorithm, plan.why)] * SIZE


def test_message_algorithms_work_on_shared_arrays(comm):
    values = distinct(SIZE, 5000, "int64")
    buffer = hpcdist.empty(5000, "int64", comm)
    for name in algorithms.ALLREDUCE:
        buffer[:] = values[RANK]
        plan = hpcdist.plan(comm, buffer, algorithm=name)
        plan()
        assert (plan.algorithm, plan.why) == (name, "it was requested explicitly")
        np.testing.assert_array_equal(buffer, values.sum(axis=0))


def test_same_slice_on_all_ranks_is_reduced_in_shared_memory(comm):
    values = distinct(SIZE, 6000, "int64")
    buffer = hpcdist.empty((3, 4000), "int64", comm)
    part = buffer.reshape(-1)[1003:7003]
    part[:] = values[RANK]
    buffer[0, :1003] = buffer[1, 3003:] = 5
    plan = hpcdist.plan(comm, part, algorithm="shared")
    plan()
    np.testing.assert_array_equal(part, values.sum(axis=0))
    assert (buffer[0, :1003] == 5).all()
    assert (buffer[1, 3003:] == 5).all()


def unequal(kind, comm):
    """Return a 10000-element buffer whose placement differs on the last rank as described by `kind`."""
    shared, other = hpcdist.empty(10_001, "int64", comm), hpcdist.empty(10_001, "int64", comm)
    last = {"not shared": np.empty(10_000, np.int64), "elsewhere": shared[1:], "another": other[:-1]}[kind]
    return last if RANK == LAST else shared[:-1]


WHY = {
    "not shared": f"the result buffer of rank {LAST} was not allocated with hpcdist.empty",
    "elsewhere": f"rank {LAST} at byte 8",
    "another": "come from different hpcdist.empty calls",
}


@pytest.mark.extra_ranks(2, 5)
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("kind", WHY)
def test_mismatched_shared_arrays_fall_back_and_report_why(comm, waiting, kind):
    values = distinct(SIZE, 10_000, "int64")
    buffer = unequal(kind, comm)
    buffer[:] = values[RANK]
    plan = hpcdist.plan(comm, buffer)
    assert plan.executor == ("bounce_buffers" if waiting == "flags" else "python")
    assert WHY[kind] in plan.why
    plan()
    np.testing.assert_array_equal(buffer, values.sum(axis=0))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("kind", WHY)
def test_blocking_calls_recheck_array_placement_every_time(comm, waiting, monkeypatch, kind):
    values = distinct(SIZE, 10_000, "int64")
    monkeypatch.setattr(blocking, "ZERO_COPY_FROM", 1 << 16)
    alike, different = hpcdist.empty(10_000, "int64", comm), unequal(kind, comm)
    for _ in range(3):
        for buffer in (alike, different, np.empty(10_000, np.int64), different, alike[:], alike[::-1][::-1]):
            buffer[:] = values[RANK]
            hpcdist.allreduce(comm, buffer)
            np.testing.assert_array_equal(buffer, values.sum(axis=0))
    (zero_copy,) = blocking.calls_of(comm).plans.collectives.values()
    assert (is_shared(zero_copy.signature.algorithm), zero_copy.decision.bounced) == (True, False)
    if waiting == "messages":
        with pytest.raises(ArgumentError) as raised:
            hpcdist.allreduce(comm, different, algorithm="shared")
        assert comm.allgather(str(raised.value)) == [str(raised.value)] * SIZE
        assert WHY[kind] in str(raised.value)


@pytest.mark.mpi(min_size=2)
def test_shared_algorithm_is_rejected_for_ordinary_arrays(comm, waiting):
    several, zeros = NODES["a node each"], np.zeros(5)
    for call in (
        lambda: hpcdist.plan(comm, zeros, algorithm="shared", topology=several),
        lambda: hpcdist.plan(comm, hpcdist.empty(5, "float64", comm), zeros, algorithm="shared:ring", topology=several),
        *([lambda: hpcdist.allreduce(comm, zeros, algorithm="shared")] if waiting == "messages" else []),
    ):
        with pytest.raises(
            ArgumentError, match=r"no rank's result buffer was allocated with hpcdist\.empty; and .*Allocate"
        ):
            call()
    with pytest.raises(ArgumentError, match="bounce buffers are unavailable: the given topology differs"):
        hpcdist.plan(comm, np.zeros(5), algorithm="shared", collective="reduce_scatter", topology=several)


@pytest.mark.mpi(min_size=2)
def test_input_shared_on_only_some_ranks_is_not_read_directly(comm):
    values = distinct(SIZE, 2000, "int64")
    out, shared = hpcdist.empty(2000, "int64", comm), filled(comm, values)
    buffer = values[RANK].copy() if RANK == LAST else shared
    plan = hpcdist.plan(comm, buffer, out)
    assert "the ranks' inputs are neither the same slice" in plan.why
    plan()
    np.testing.assert_array_equal(out, values.sum(axis=0))


@pytest.mark.extra_ranks(1, 4, 5, 8)
def test_subcommunicators_can_use_arrays_of_the_parent(comm):
    half = comm.Split(RANK % 2, -RANK)
    mine = half.allgather(RANK)
    values = distinct(SIZE, 3000, "int64")
    buffer = filled(comm, values)
    plans = [hpcdist.plan(c, buffer, op="max", algorithm="shared") for c in (half, comm)]
    for _ in range(5):
        buffer[:] = values[RANK]
        plans[0]()
        np.testing.assert_array_equal(buffer, values[mine].max(axis=0))
        comm.Barrier()
        plans[1]()
        np.testing.assert_array_equal(buffer, values.max(axis=0))
    half.Free()


@pytest.mark.mpi(min_size=2)
def test_array_of_a_subcommunicator_is_not_shared_on_the_parent(comm):
    half = comm.Split(RANK % 2)
    buffer = hpcdist.empty(10, "int64", half)
    buffer[:] = RANK
    plan = hpcdist.plan(comm, buffer)
    assert "come from different hpcdist.empty calls" in plan.why
    plan()
    assert (buffer == SIZE * LAST // 2).all()
    half.Free()


# --- the watchdog ---


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("topology", [NODES["one node"], NODES["two nodes"]], ids=["one node", "two nodes"])
def test_watchdog_describes_the_waiting_run(comm, tmp_path, topology):
    """The last rank joins the run only after a thread on rank 0 has saved the watchdog's description."""
    seen = comm.bcast(tmp_path / "seen")
    buffer = hpcdist.empty(10_000, "float64", comm)
    plan = hpcdist.plan(comm, buffer, algorithm="shared", topology=topology)
    assert plan.bound.progress() is None

    def look():
        while plan.bound.progress() is None or not re.search("have started|receive", plan.bound.describe()):
            time.sleep(0.001)
        seen.with_suffix(".new").write_text(plan.bound.describe())
        seen.with_suffix(".new").rename(seen)

    if RANK == 0:
        threading.Thread(target=look).start()
    while RANK == LAST and not seen.exists():
        time.sleep(0.001)
    plan()
    assert f"rank 0 of {SIZE} in shared (sum, float64, 80000 bytes, run 1), " in seen.read_text()
    assert plan.bound.progress() is None
    assert "between two runs" in plan.bound.describe()


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("waiting", ["flags"], indirect=True)
def test_a_plan_that_waits_for_flags_refuses_an_injected_fault_and_still_runs(comm):
    buffer = filled(comm, np.ones((SIZE, 8)))
    with hpcdist.plan(comm, buffer, algorithm="shared") as plan:
        with pytest.raises(ValueError, match="faults can be inserted only into plans that send messages"):
            plan.bound.insert(0, pytest.fail)
        plan()
    np.testing.assert_array_equal(buffer, SIZE)
