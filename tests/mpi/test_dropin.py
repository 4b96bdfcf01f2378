"""`hpcdist.wrap`: every covered call gives the MPI library's result, and legal MPI programs keep working."""

import copy
import ctypes
import gc
import os
import pickle
import signal
import struct
import threading
import time
from contextlib import nullcontext

import numpy as np
import psutil
import pytest
from dropin_support import (
    CALLS,
    COMM,
    IN_PLACE,
    LAST,
    RANK,
    ROOT,
    SIZE,
    N,
    always,
    assert_same_as_library,
    by_speed,
    data,
    discard_idle_engines,
    paths,
)
from mpi4py import MPI
from support.blocking_cases import OnlyDlpack
from support.descriptors import open_descriptors

import hpcdist
from hpcdist.dropin import engine, specifications
from hpcdist.dropin.communicator import Policy, WrappedComm
from hpcdist.dropin.report import BUFFERS, FASTER, NOT_COVERED, SERVED

__all__ = ["always", "by_speed", "paths"]  # fixtures

pytestmark = pytest.mark.mpi(min_size=2)


@pytest.mark.extra_ranks(2, 4, 5, 8)
def test_covered_calls_run_on_hpcdist_and_give_the_result_of_the_library(always, paths):
    for name, call in [*CALLS.items()] * 2:
        assert_same_as_library(always, call)
        assert (name, paths) == (name, [SERVED])
        paths.clear()


def test_covered_calls_need_no_compiled_code(comm, paths, monkeypatch):
    monkeypatch.setenv("HPCDIST_COMPILED", "0")
    always = Policy(always=True).wrap(comm)
    for call in CALLS.values():
        assert_same_as_library(always, call)
    assert set(paths) == {SERVED}


@pytest.mark.parametrize("dtype", ["?", "b", "H", "q", "Q", "f", "d", "F", "D"])
def test_every_operator_that_mpi_defines_for_a_dtype_gives_its_result(always, paths, dtype):
    arithmetic, ordered = [MPI.SUM, MPI.PROD], [MPI.MAX, MPI.MIN]
    logical, bitwise = [MPI.LAND, MPI.LOR, MPI.LXOR], [MPI.BAND, MPI.BOR, MPI.BXOR]
    ops = {"b": logical, "f": arithmetic + ordered, "c": arithmetic}
    for op in ops.get(np.dtype(dtype).kind, arithmetic + ordered + logical + bitwise):
        assert_same_as_library(always, lambda c, x, y, op=op: c.Allreduce(x, y, op), 7, dtype)
    assert set(paths) == {SERVED}


@pytest.mark.parametrize("odd_rank", [0, LAST])
def test_derived_datatype_on_one_rank_sends_all_ranks_to_the_library(always, paths, odd_rank):
    every_other = MPI.INT.Create_vector(N // 2, 1, 2).Create_resized(0, 4 * N).Commit()

    def spec(array):
        return [array, 1, every_other] if odd_rank == RANK else [array, N // 2, MPI.INT]

    for call in (
        lambda c, x, y: c.Bcast(spec(x)),
        lambda c, x, y: c.Gather([x, N // 2], spec(y), odd_rank),
        lambda c, x, y: c.Alltoall(spec(x), spec(y)),
    ) * 2:
        assert_same_as_library(always, call)
    every_other.Free()
    assert paths == [BUFFERS] * 6


def test_device_memory_on_one_rank_sends_all_ranks_to_the_library(always, paths):
    class ClaimsToBeOnADevice:
        def __init__(self, array):
            self.__cuda_array_interface__ = array.__array_interface__

    for _ in range(2):
        assert_same_as_library(always, lambda c, x, y: c.Allreduce(x, y))
        assert_same_as_library(always, lambda c, x, y: c.Allreduce(ClaimsToBeOnADevice(x) if ROOT else x, y))
    assert paths == [SERVED, BUFFERS] * 2


def test_count_of_a_tensor_of_float_pairs_is_in_complex_numbers(always, paths):
    class Pairs(OnlyDlpack):
        def __dlpack__(self, **options):
            capsule = super().__dlpack__(**options)
            name = specifications._capsule_name(capsule)
            datatype = specifications._capsule_pointer(capsule, name) + specifications.DLPACK_TYPE_OFFSETS[name]
            ctypes.memmove(datatype, struct.pack("BBH", 2, 64, 2), 4)  # two lanes of float64
            return capsule

    for _ in range(2):
        assert_same_as_library(always, lambda c, x, y: c.Alltoall([Pairs(x), N], [Pairs(y), N]), dtype="D")
    assert paths == [SERVED] * 2


def test_uncovered_operators_and_datatypes_go_to_the_library(always, paths):
    def add(left, right, _):
        np.frombuffer(right, "i4")[:] += np.frombuffer(left, "i4")

    own = MPI.Op.Create(add)
    assert_same_as_library(always, lambda c, x, y: c.Allreduce(x, y, own))
    assert_same_as_library(always, lambda c, x, y: c.Allreduce([x, MPI.TWOINT], [y, MPI.TWOINT], MPI.MAXLOC))
    assert_same_as_library(always, lambda c, x, y: c.Allreduce(x, y), dtype="g")
    own.Free()
    assert paths == [NOT_COVERED] * 3


def test_a_reduce_scatter_without_counts_takes_those_of_the_receive_buffers(always, paths):
    total = sum(range(always.size))
    assert_same_as_library(always, lambda c, x, y: c.Reduce_scatter(x, y[:N]))
    assert_same_as_library(always, lambda c, x, y: c.Reduce_scatter(x[:total], y[: c.rank]))
    assert paths == [SERVED] * 2


@pytest.mark.parametrize(
    "call",
    [
        lambda c: c.Allreduce(np.zeros(8)[::2], np.zeros(4)),
        lambda c: c.Allreduce(np.zeros(3), np.zeros(4)),
        lambda c: c.Allreduce(IN_PLACE, b"1234"),
        lambda c: c.Allreduce(np.zeros(4), np.zeros(4), MPI.BAND),
        lambda c: c.Allreduce(np.zeros(4), np.zeros(4), "sum"),
        lambda c: c.Allgather(np.zeros(1), np.zeros(SIZE + 1)),
        lambda c: c.Bcast(np.zeros(1), SIZE),
        lambda c: c.Bcast(5),
        lambda c: c.Bcast(np.zeros(1), rood=0),
        lambda c: c.Allreduce(np.zeros(4)),
        lambda c: c.Allreduce(np.zeros(4), None),
        lambda c: c.Allreduce(np.zeros(4), np.zeros(4, "i8")),
        lambda c: c.Allreduce([np.zeros(4), -1], [np.zeros(4), -1]),
    ],
)
def test_invalid_call_raises_the_error_of_mpi4py(always, call):
    always.Allreduce(np.zeros(4), np.zeros(4))
    with pytest.raises((BufferError, KeyError, TypeError, ValueError, MPI.Exception)) as wanted:
        call(always.unwrapped)
    with pytest.raises(wanted.type) as found:
        call(always)
    assert str(found.value) == str(wanted.value)


# --- Python objects ---


@pytest.mark.compiled
@pytest.mark.parametrize(
    ("make", "path"),
    [
        (lambda: data(6000, "f8").reshape(2, -1), SERVED),
        (lambda: data(6000), SERVED),
        (lambda: data(6), FASTER),
        (lambda: data(40_000, "i1"), FASTER),
        (lambda: data(6000).reshape(2, -1).T, FASTER),
        (lambda: np.ma.masked_less(data(6000), 2), FASTER),
        (lambda: [RANK], NOT_COVERED),
        (lambda: 0.5 if ROOT else data(6000), BUFFERS),
        (lambda: data(6000, "f4" if ROOT else "i4"), BUFFERS),
        (lambda: data(6000).reshape((1, -1) if ROOT else -1), BUFFERS),
    ],
)
def test_lowercase_allreduce_returns_what_mpi4py_returns(by_speed, paths, make, path):
    given, wanted = make(), by_speed.unwrapped.allreduce(make())
    for comm in (by_speed, hpcdist.wrap(by_speed)):  # with a report, and in compiled code
        assert pickle.dumps(comm.allreduce(given, op=MPI.SUM)) == pickle.dumps(wanted)
    assert pickle.dumps(given) == pickle.dumps(make())
    assert paths == [path]


def test_lowercase_allreduce_takes_any_operator(comm):
    wrapped = hpcdist.wrap(comm)
    assert wrapped.allreduce(RANK, MPI.MAX) == wrapped.allreduce(op=max, sendobj=RANK) == LAST


# --- the rest of MPI ---


def test_wrapped_world_can_be_freed_pickled_and_copied():
    world = hpcdist.wrap(COMM)
    world.free()
    for each in (world, pickle.loads(pickle.dumps(world)), copy.deepcopy(type(world)(world))):
        assert (each, type(each)) == (COMM, type(world))


@pytest.mark.parametrize("earlier_calls", [0, 2])
def test_signal_handler_that_raises_waits_for_the_end_of_the_call(comm, earlier_calls, tmp_path):
    def handler(*_):
        raise TimeoutError

    discard_idle_engines()
    wrapped, total = hpcdist.wrap(comm), np.ones(3)
    for _ in range(earlier_calls):
        wrapped.Allreduce(IN_PLACE, np.ones(3))
    (victim, posted), before = comm.bcast((os.getpid(), tmp_path / "posted")), signal.signal(signal.SIGUSR2, handler)
    request = comm.Irecv(bytearray(1), LAST) if RANK == 0 else MPI.REQUEST_NULL
    if ROOT:
        while not posted.exists():
            time.sleep(0.01)
        comm.Ssend(b"x", 0)  # completes only when rank 0 drives MPI, which it does only inside the Allreduce
        os.kill(victim, signal.SIGUSR2)
    with pytest.raises(TimeoutError) if RANK == 0 else nullcontext():
        if RANK == 0:
            posted.touch()
        wrapped.Allreduce(IN_PLACE, total)
        while RANK == 0:
            time.sleep(0.01)
    request.Wait()
    assert (signal.signal(signal.SIGUSR2, before), set(total)) == (handler, {SIZE})


def test_cartesian_communicators_keep_their_methods_and_are_served(always, paths):
    grid = always.Create_cart([SIZE, 1], periods=[True, False])
    row = grid.Sub([True, False])
    for each in (grid, row):
        assert each.Shift(0, 1) == ((RANK - 1) % SIZE, (RANK + 1) % SIZE)
        assert type(each.unwrapped) is MPI.Cartcomm
        assert_same_as_library(each, CALLS["Allreduce"])
        each.Free()
    assert paths == [SERVED] * 2


def test_derived_communicators_are_wrapped(always, paths):
    group = always.Get_group()
    split = always.Split(0, -RANK), always.Split_type(MPI.COMM_TYPE_SHARED)
    for derived in (always.Dup(), *split, always.Create(group), always.Create_group(group)):
        assert isinstance(derived, WrappedComm)
        assert_same_as_library(derived, CALLS["Allgather"])
        derived.Free()
    group.Free()
    assert paths == [SERVED] * 5
    with pytest.raises(MPI.Exception):
        always.Split(MPI.UNDEFINED).Barrier()


def test_calls_on_a_revoked_communicator_fail(always):
    always.Barrier()
    always.Barrier()  # a revocation must not reach a rank that is still in the set-up
    try:
        always.Revoke()
    except NotImplementedError:
        pytest.skip("this MPI library cannot revoke")
    with pytest.raises(MPI.Exception) as caught:
        always.Allreduce(MPI.IN_PLACE, np.ones(1))
    assert caught.value.Get_error_class() == MPI.ERR_REVOKED


def test_set_up_does_not_call_attribute_callbacks(always):
    copies = []
    keyval = MPI.Comm.Create_keyval(copy_fn=lambda *arguments: copies.append(arguments))
    always.Set_attr(keyval, 1)
    always.Barrier()
    always.Delete_attr(keyval)
    MPI.Comm.Free_keyval(keyval)
    assert copies == []


def test_nonblocking_collective_completes_across_a_blocking_one(always):
    first, second, third = np.ones(50_000), np.ones(5), np.full(3, RANK)
    requests = [always.Iallreduce(IN_PLACE, first)]
    always.Allreduce(IN_PLACE, second)
    MPI.Request.Waitall([*requests, always.Ibcast(third, LAST)])
    assert (set(first), set(second), set(third)) == ({SIZE}, {SIZE}, {LAST})


def test_allreduce_between_irecv_and_wait_lets_a_large_blocking_send_complete(by_speed):
    by_speed.Allreduce(IN_PLACE, np.zeros(1))
    letter, total = np.full(1 << 22, RANK), np.ones(1)
    request = by_speed.Irecv(letter, LAST) if RANK == 0 else MPI.REQUEST_NULL
    by_speed.Barrier()
    if ROOT:
        by_speed.Send(letter, 0)
    by_speed.Allreduce(IN_PLACE, total)
    request.Wait()
    assert (total[0], set(letter)) == (SIZE, {RANK or LAST})


def test_threads_can_use_different_communicators_at_once(always):
    comms, totals = [always.Dup(), always.Dup()], [np.ones(3), np.ones(9000)]

    def work(comm, total):
        for _ in range(20):
            total.fill(1)
            comm.Allreduce(IN_PLACE, total)

    for comm in comms:
        comm.Barrier()
    threads = [threading.Thread(target=work, args=each) for each in zip(comms, totals, strict=True)]
    for thread in threads:
        thread.start()
    for thread, comm in zip(threads, comms, strict=True):
        thread.join()
        comm.Free()
    assert [set(total) for total in totals] == [{SIZE}] * 2


def test_hpcdist_itself_accepts_a_wrapped_communicator(always, paths):
    shared = hpcdist.empty(40_000, "float64", always)
    shared[:] = 1
    hpcdist.allreduce(always, shared)
    always.Allreduce(IN_PLACE, shared)
    assert (set(shared), paths) == ({SIZE * SIZE}, [SERVED])


@pytest.mark.parametrize("cycles", [30, pytest.param(2000, marks=pytest.mark.soak)])
def test_dup_and_free_leak_nothing(comm, paths, cycles):
    policy = Policy(always=True)
    always = policy.wrap(comm)

    def usage(cycles):
        for _ in range(cycles):
            duplicate = always.Dup()
            duplicate.Allreduce(IN_PLACE, np.ones(5000))
            duplicate.Free()
        gc.collect()
        process = psutil.Process(os.getpid())
        shared = sum("/dev/shm" in each.path for each in process.memory_maps(grouped=False))
        return (len(policy.routers.states), len(engine.ENGINES), open_descriptors(), shared), process.memory_info().rss

    counts, rss = usage(20)
    later_counts, later_rss = usage(cycles)
    assert set(paths) == {SERVED}
    assert later_counts == counts
    assert later_rss - rss < 4 << 20
