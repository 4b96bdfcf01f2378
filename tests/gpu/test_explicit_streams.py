"""Explicit code begins after the work that produces its input, and ends after its own, in a thread or without."""

import threading

import cuda_emulation
import gpus
import numpy as np
import pytest
from gpus import cupy
from mpi4py import MPI

import hpcdist
from hpcdist import explicit
from hpcdist.collectives.run.explicit.function import ExplicitRun
from hpcdist.device.accelerator import idle

pytestmark = [pytest.mark.mpi, pytest.mark.gpu_sample]
NAME = "explicit:mine.py:allreduce"


@pytest.fixture
def streams(monkeypatch):
    """Install a function that reads without waiting, as MPI does, and writes late. Return its (thread, stream)s."""
    seen = []

    def allreduce(comm, buffer):
        seen.append((threading.current_thread(), cupy.cuda.get_current_stream().ptr))
        host = gpus.peek(buffer)
        explicit.allreduce(comm, host)
        with gpus.new_stream():
            total = cupy.asarray(host)
            total.get()
        gpus.slow(gpus.GPU.current())
        buffer[...] = total
        kept.append(total)

    kept = []
    allreduce.stages = allreduce.overlaps = True
    monkeypatch.setattr("hpcdist.functions.loading.load_function", lambda _: allreduce)
    return seen


def test_a_blocking_run_waits_for_its_input_and_for_its_result(comm, streams):
    buffer = gpus.put(np.zeros(100, np.float32))
    with gpus.new_stream():
        gpus.slow(gpus.GPU.current())
        buffer.fill(2)
        ExplicitRun(NAME, comm, buffer)()
        assert set(gpus.peek(buffer).tolist()) == {2 * comm.size}


@pytest.mark.mpi(min_size=2)
def test_the_thread_does_so_too_on_a_stream_of_its_own(comm, streams):
    weights = {name: cupy.zeros(100, np.float32) for name in "ab"}
    gradient = gpus.put(np.full(100, comm.size, np.float32))
    with (
        gpus.new_stream(),
        hpcdist.DistributedOptimizer(comm, weights, "sgd", 1.0, algorithm=NAME, bucket_bytes=1) as optimizer,
    ):
        streams.clear()
        gpus.slow(gpus.GPU.current())
        optimizer.ready("b", gradient)
        optimizer.step({"a": gradient})
        assert [set(array.tolist()) for array in weights.values()] == [{-comm.size}] * 2
        ((thread, stream),) = set(streams)
        assert thread is not threading.current_thread()
        assert stream not in (0, cupy.cuda.get_current_stream().ptr)


@cuda_emulation.only
@pytest.mark.mpi(min_size=2)
@pytest.mark.skipif(not gpus.IS_AWARE, reason="needs a CUDA-aware MPI")
@pytest.mark.extra_ranks(7)
def test_a_bucket_is_reduced_while_the_backward_pass_occupies_its_stream(comm, known_awareness):
    weights = {name: cupy.zeros(100, np.float32) for name in "ab"}
    gradient = gpus.put(np.full(100, comm.size, np.float32))
    settings = {"algorithm": "explicit:binary_blocks", "bucket_bytes": 1}
    with gpus.new_stream(), hpcdist.DistributedOptimizer(comm, weights, "sgd", 1.0, **settings) as optimizer:
        optimizer.step({"a": gradient, "b": gradient})  # UCX synchronizes the device in its first message
        optimizer.ready("b", gradient)
        with cuda_emulation.held(cupy.cuda.get_current_stream()):
            optimizer._gradients.reducer.bucket_reducers[0].plan.wait()
        optimizer.step({"a": gradient})
        assert weights["b"].tolist() == pytest.approx([-2 * comm.size] * 100)


class Unsynchronized:
    """A communicator that fails if a message begins while the GPU has queued work, and leaves such work behind."""

    rank, size = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size

    def __init__(self, comm, delays):
        self._comm = comm
        self._delays = delays

    def Sendrecv(self, outgoing, destination, tag, incoming, source, _):
        assert cupy.cuda.get_current_stream().done
        host = incoming.get()
        self._comm.Sendrecv(outgoing.get(), destination, tag, host, source, tag)
        incoming.set(host)
        cupy.cuda.get_current_stream().synchronize()
        if self._delays:  # as the addition that follows would
            gpus.slow(gpus.GPU.current(), 0.05)


@pytest.mark.extra_ranks(7)
@pytest.mark.parametrize("algorithm", explicit.ALGORITHMS)
def test_no_message_of_the_built_in_code_begins_before_the_gpu_has_finished(comm, monkeypatch, algorithm):
    monkeypatch.setattr("hpcdist.mpi.watched.problem_with_device_memory", lambda: "")
    buffer = cupy.ones(100, np.float32)
    for phase, adds in zip(explicit.ALGORITHMS[algorithm], (True, False), strict=True):
        gpus.slow(gpus.GPU.current(), 0.05)
        phase(Unsynchronized(comm, adds), buffer)
    assert set(buffer.tolist()) == {comm.size}


def test_idle_memory_is_not_returned_before_queued_work_has_left_it():
    with gpus.new_stream():
        gpus.GPU.empty(100, np.float32)  # the pool keeps it
        gpus.slow(gpus.GPU.current())
        queued = gpus.GPU.current().record()
        idle(gpus.GPU, 100, np.float32)
        assert queued.done()
