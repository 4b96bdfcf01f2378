"""A user's function on GPU arrays: its point-to-point calls, and its waits for the stream."""

import os
from dataclasses import replace

import gpus
import pytest
from mpi4py import MPI
from support.message_calls import PROGRAMS
from support.sweep_cases import options
from support.unsafe_allreduce import RINGS

from hpcdist.functions.calls import CALLS, Mode
from hpcdist.functions.sleeping import SleepingComm
from hpcdist.functions.ucx_guard import guarded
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
    lucky = [replace(row, algorithm=RINGS + "ignores_the_stream") for row in sweep.results]
    function_checks.check(comm, [*sweep.results, *lucky], gpus.GPU, sweep.store_warning)
    (warning,) = comm.bcast(sweep.report.warnings)
    assert "ignores_the_stream is wrong for a busy stream" in warning
    assert warning.endswith(function_checks.MUST_WAIT)
