"""A user's function on GPU arrays: its point-to-point calls, and its waits for the stream."""

import os
from dataclasses import replace

import gpus
import pytest
from mpi4py import MPI
from support.message_calls import PROGRAMS
from support.sweep_cases import options
from support.unsafe_allreduce import RINGS

import hpcdist
from hpcdist.functions.calls import CALLS, Mode
from hpcdist.functions.known_sums import MUST_WAIT
from hpcdist.functions.sleeping import SleepingComm
from hpcdist.functions.ucx_guard import guarded, guarding_other_calls
from hpcdist.launch import ucx
from hpcdist.sweep import function_checks
from hpcdist.sweep.run import Sweep

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.skipif(not gpus.IS_AWARE, reason="needs a CUDA-aware MPI")]


@pytest.mark.parametrize("name", [name for name, call in CALLS.items() if not call.is_pickled])
def test_each_call_works_or_is_refused(comm, name):
    for own in (guarded(comm), guarded(SleepingComm.over(comm))):
        if CALLS[name].mode is Mode.BUFFERED and ucx.is_selected(os.environ):
            with pytest.raises(RuntimeError, match=f"{name} crashes on GPU arrays"):
                getattr(own, name)(gpus.cupy.zeros(1), comm.rank)
        else:
            assert PROGRAMS[name](own, MPI, gpus.cupy) == PROGRAMS[name](comm, MPI)


@pytest.mark.gpu_sample
def test_only_a_function_that_ignores_the_stream_draws_a_warning(comm, known_awareness):
    correct = RINGS + "waits_for_the_stream", RINGS + "waits_for_the_default_stream"
    settings = options(algorithms=correct, sizes=(1024,), device="cuda", library=False)
    sweep = Sweep(comm, settings, gpus.GPU)
    assert sweep.run() == 0
    lucky = replace(sweep.results[0], algorithm=RINGS + "ignores_the_stream")
    assert MUST_WAIT in function_checks.problem_of(comm, lucky, gpus.GPU)


def test_training_refuses_a_function_that_ignores_the_stream(comm, known_awareness):
    weights = [gpus.cupy.zeros(300, "float32")]
    with pytest.raises(hpcdist.ArgumentError, match="synchronize"):
        hpcdist.DistributedOptimizer(comm, weights, "sgd", 1.0, algorithm=RINGS + "ignores_the_stream")


@pytest.mark.skipif(not ucx.is_selected(os.environ), reason="needs the UCX wheel")
def test_what_would_touch_gpu_memory_on_the_host_is_refused(comm):
    sent, received = gpus.cupy.ones(4, "float32"), gpus.cupy.zeros(4, "float32")
    gpus.cupy.cuda.get_current_stream().synchronize()
    swapped = MPI.FLOAT.Create_indexed([2, 2], [2, 0]).Commit()
    whole = MPI.FLOAT.Dup().Create_contiguous(4).Commit()
    own = guarded(comm)
    for name in ("Send", "Isend", "Ssend", "Send_init", "Recv", "Irecv", "Recv_init", "Sendrecv", "Bcast"):
        with pytest.raises(RuntimeError, match=f"{name} crashes on GPU arrays with a derived datatype"):
            getattr(own, name)([sent, 1, swapped], 0)
    with pytest.raises(RuntimeError, match="Scan crashes"):
        own.Scan(sent, received)
    with pytest.raises(RuntimeError, match="Reduce_local crashes"), guarding_other_calls():
        (lambda: MPI.SUM.Reduce_local(sent, received))()  # only new frames are traced
    own.Sendrecv([sent, 1, whole], comm.rank ^ 1 if comm.size == 2 else comm.rank, recvbuf=[received, 1, whole])
    assert received.tolist() == [1.0] * 4
