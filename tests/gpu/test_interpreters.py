"""The choice between the interpreters of device graphs, and what both guarantee while a plan runs."""

import ctypes
import logging
import os
import signal
import threading
import time
from contextlib import nullcontext

import cuda_emulation
import gpus
import numpy as np
import pytest
from executor_support import RANK, SIZE, executor, peer_only
from gpus import cupy

import hpcdist
from hpcdist.device import driver
from hpcdist.device.shared_streams import shared_streams
from hpcdist.util import notes
from hpcdist.util.backoff import wait_until

__all__ = ["executor"]  # fixtures

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.gpu_sample, pytest.mark.usefixtures("known_awareness")]
TOTAL = SIZE * (SIZE + 1) / 2
IS_LAST = RANK == SIZE - 1


@pytest.fixture(autouse=True)
def by_default(monkeypatch):
    monkeypatch.delenv("HPCDIST_GPU_EXECUTOR", raising=False)
    notes.forget()


def ring(comm, path, count=1000):
    """Return an array of RANK + 1, and its plan."""
    array = gpus.put(np.full(count, RANK + 1, np.float32))
    return array, hpcdist.plan(comm, array, algorithm="ring", path=path)


def is_sum(array):
    return (gpus.peek(array) == TOTAL).all()


def runs_in_c(comm, path):
    """Check a plan and a blocking call, and return whether the C interpreter ran them."""
    array, plan = ring(comm, path)
    other = array.copy()
    hpcdist.allreduce(comm, other.copy())
    with cuda_emulation.counting() as planned:
        plan()
    with cuda_emulation.counting() as blocking:
        hpcdist.allreduce(comm, other)
    assert is_sum(array)
    assert is_sum(other)
    assert plan.executor == "gpu_streams"
    plan.close()
    assert bool(planned["compiled_events"]) == bool(blocking["compiled_events"])
    return bool(planned["compiled_events"])


# --- the choice ---


@cuda_emulation.only
def test_the_default_is_the_interpreter_in_c(comm, memory, caplog):
    assert runs_in_c(comm, memory.path)
    assert "failed its check" not in caplog.text


@cuda_emulation.only
def test_the_variable_forces_an_interpreter_without_the_check(comm, memory, executor, monkeypatch):
    monkeypatch.setattr("hpcdist.collectives.run.gpu.check._check", None)
    assert runs_in_c(comm, memory.path) == (executor == "compiled")


@cuda_emulation.only
def test_ranks_may_differ_in_their_interpreters(comm, memory, monkeypatch):
    if IS_LAST:
        monkeypatch.setenv("HPCDIST_GPU_EXECUTOR", "python")
    assert runs_in_c(comm, memory.path) != IS_LAST


@cuda_emulation.only
@pytest.mark.parametrize(
    "fault", ["cuEventQuery fails", "cuEventRecord fails", "cuMemcpyAsync does nothing", "a missing symbol"]
)
def test_all_ranks_warn_once_and_fall_back_if_the_check_fails_on_one(memory, monkeypatch, caplog, fault):
    comm = gpus.MPI.COMM_WORLD.Dup()  # never freed, or UCX would give the abandoned messages to a later test
    if IS_LAST and fault == "a missing symbol":
        monkeypatch.setattr(driver, "graph_functions", lambda: driver._library().cuLaunchNothing)
    elif IS_LAST:
        monkeypatch.setenv("EMULATED_BROKEN_CALL", fault)
    with caplog.at_level(logging.WARNING):
        assert not runs_in_c(comm, memory.path)
    assert caplog.text.count("the compiled one failed its check") == 1


@pytest.mark.parametrize(
    ("name", "choices"), [("HPCDIST_GPU_EXECUTOR", "compiled or python"), ("HPCDIST_PEER_SUM", "read or copy")]
)
def test_an_invalid_setting_on_one_rank_is_an_error_on_all(comm, memory, monkeypatch, caplog, name, choices):
    with monkeypatch.context() as patch:
        if IS_LAST:
            patch.setenv(name, "fast")
        with pytest.raises(hpcdist.AgreedError, match=f"{name} must be {choices}, not 'fast'"):
            ring(comm, memory.path)
    assert "failed its check" not in caplog.text
    array, plan = ring(comm, memory.path)
    plan()
    assert is_sum(array)


@peer_only
@cuda_emulation.only
@pytest.mark.parametrize(("kind", "copies"), [("read", 1), ("copy", 2)])
def test_a_sum_reads_the_senders_memory_unless_copies_are_asked_for(comm, executor, monkeypatch, kind, copies):
    monkeypatch.setenv("HPCDIST_PEER_SUM", kind)
    array, plan = ring(comm, "peer")
    with cuda_emulation.counting() as counted:
        plan()
    assert (counted["launches"], counted["copies"]) == (SIZE - 1, copies * (SIZE - 1))
    assert is_sum(array)


# --- progress ---


@cuda_emulation.only
def test_a_started_plan_ends_while_python_holds_the_gil(comm, memory):
    array, plan = ring(comm, memory.path)
    with gpus.new_stream(), cuda_emulation.held(gpus.GPU.current().raw) if IS_LAST else nullcontext():
        plan.start("thread")
        comm.Barrier()
    if RANK == 0:  # blocks in a barrier with the GIL, until the other ranks have their results
        library = ctypes.PyDLL(gpus.MPI.__file__, os.RTLD_NOLOAD)
        handle = ctypes.c_void_p(comm.handle)
        assert (getattr(library, "MPI_Barrier", None) or ctypes.PyDLL(None).MPI_Barrier)(handle) == 0
    else:
        plan.wait()
        comm.Barrier()
    plan.wait()
    assert is_sum(array)


@cuda_emulation.only
def test_progress_in_calls_makes_none_between_them(comm, memory, executor):
    array, plan = ring(comm, memory.path)
    with gpus.new_stream(), cuda_emulation.held(gpus.GPU.current().raw):
        plan.start("calls")
    with cuda_emulation.counting() as asleep:
        time.sleep(0.05)
    with cuda_emulation.counting() as in_barrier:  # here a CUDA-aware MPI waits for its own copies
        comm.Barrier()
    plan.wait()
    assert asleep["launches"] == asleep["waits"] == in_barrier["launches"] == 0
    assert is_sum(array)


@cuda_emulation.only
def test_the_threads_do_not_disturb_a_stream_capture(comm, memory, executor):
    array, plan = ring(comm, memory.path)
    with gpus.new_stream(), cuda_emulation.held(gpus.GPU.current().raw):
        plan.start("thread")
        with cuda_emulation.counting() as counted, cuda_emulation.capturing():
            polls = cuda_emulation.counters()["waits"]
            wait_until(lambda: cuda_emulation.counters()["waits"] > polls + 20)
    plan.wait()
    assert not counted["disturbed_captures"]
    assert is_sum(array)


def test_a_signal_handler_runs_during_a_wait(comm, memory, executor):
    """The last rank starts only after the handler of rank 0 has run."""
    array, plan = ring(comm, memory.path)
    before = signal.signal(signal.SIGUSR2, lambda *_: comm.send(None, SIZE - 1))
    if RANK == 0:
        threading.Timer(0.05, os.kill, (os.getpid(), signal.SIGUSR2)).start()
    elif IS_LAST:
        comm.recv(source=0)
    plan()
    signal.signal(signal.SIGUSR2, before)
    assert is_sum(array)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_child_that_is_forked_during_a_run_leaves_it_alone(comm, memory, executor):
    array, plan = ring(comm, memory.path)
    if not IS_LAST:
        plan.start("thread")
        if not (child := os.fork()):
            plan.bound.hand_over(False)
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
    comm.Barrier()
    if IS_LAST:
        plan.start("thread")
    plan.wait()
    assert is_sum(array)


# --- order ---


@cuda_emulation.only
@pytest.mark.parametrize("stream", ["compute", "peer", "to_host", "from_host"])
@pytest.mark.parametrize("algorithm", ["ring", "halving_doubling"])
def test_a_late_stream_of_one_rank_changes_nothing(comm, memory, executor, algorithm, stream):
    """Each rank overwrites its array as soon as its own run has ended."""
    values = np.arange(1000, dtype=np.float32)
    array, out = gpus.put(values * (RANK + 1)), cupy.zeros(1000, np.float32)
    plan = hpcdist.plan(comm, array, out, algorithm=algorithm, path=memory.path, segment_nbytes=1024)
    if IS_LAST:
        gpus.slow(getattr(shared_streams(gpus.GPU), stream), 0.03)
    plan()
    result = gpus.peek(out)
    out.fill(-1)
    np.testing.assert_array_equal(result, values * TOTAL)
    plan.close()


@peer_only
@cuda_emulation.only
def test_a_sender_is_released_only_after_the_sum_that_reads_its_memory(comm, executor):
    array = gpus.put(np.full(1000, RANK + 1, np.float32))
    plan = hpcdist.plan(comm, array, collective="reduce", algorithm="tree", path="peer")
    if RANK == 0:
        gpus.slow(shared_streams(gpus.GPU).peer, 0.05)
    plan()
    if RANK:
        array.fill(-1)
    assert RANK or is_sum(array)
    plan.close()
