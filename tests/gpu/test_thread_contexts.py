"""hpcdist's threads have the context of the rank's GPU, and only if the program uses a GPU."""

import gc
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import cuda_emulation
import gpus
import numpy as np
import pytest
from gpus import cupy

import hpcdist
from hpcdist.device import driver
from hpcdist.util.launcher_variables import singleton_environment

pytestmark = [pytest.mark.mpi, pytest.mark.gpu_sample]

LATE_GPU = """
import queue
import cupy
from hpcdist.collectives.run.progress_thread import PROGRESS, PendingRun
from hpcdist.device import driver

def in_thread(function):
    results = queue.Queue()
    PROGRESS.take(PendingRun(lambda: not results.put(function())))
    return results.get()

PROGRESS.begin()
assert in_thread(driver.gpus_in_use) == []
last = cupy.cuda.runtime.getDeviceCount() - 1
cupy.cuda.Device(last).use()
cupy.empty(1)
assert in_thread(driver.current_context) == driver.current_context()
assert driver.gpus_in_use() == [last]
"""


@cuda_emulation.only  # in exclusive mode, a child process gets no context
def test_a_thread_that_started_earlier_takes_the_gpu_once_the_program_uses_it():
    subprocess.run([sys.executable, "-c", LATE_GPU], env=singleton_environment(os.environ), check=True, timeout=120)


@pytest.mark.ranks(2)
@pytest.mark.skipif(not gpus.IS_AWARE, reason="needs a CUDA-aware MPI")
def test_polls_of_a_host_plan_can_move_the_programs_own_device_messages(comm):
    sent, received = cupy.full(1 << 18, comm.rank, "f"), cupy.empty(1 << 18, "f")
    cupy.cuda.get_current_stream().synchronize()
    with hpcdist.plan(comm, np.ones(1 << 16), algorithm="ring") as plan:
        requests = [comm.Irecv(received, 1 - comm.rank), comm.Isend(sent, 1 - comm.rank)]
        plan.start("thread")
        while plan.in_background:
            time.sleep(0.01)
        plan.wait()
    gpus.MPI.Request.Waitall(requests)
    assert (received.get() == 1 - comm.rank).all()


@cuda_emulation.only
def test_a_plan_that_another_thread_closes_opens_no_other_context(comm):
    with ThreadPoolExecutor(1) as thread:
        thread.submit(hpcdist.plan(comm, cupy.zeros(1 << 16, "f")).close).result()
    assert driver.gpus_in_use() == [gpus.GPU.number]


@cuda_emulation.only
def test_a_collection_in_another_thread_opens_no_other_context():
    def collect(garbage):
        garbage.append(garbage)
        del garbage
        gc.collect()
        return driver.current_context()

    held = [[gpus.GPU.pinned(64, "f"), cupy.cuda.Memory(256)]]
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(lambda: collect(held.pop())).result() is None
    assert driver.gpus_in_use() == [gpus.GPU.number]
