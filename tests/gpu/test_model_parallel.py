"""Pipelines and experts on GPUs: what crosses to the host, and what each GPU holds."""

import cuda_emulation
import gpus
import ml_dtypes
import numpy as np
import pytest
from cuda_emulation import counting
from mpi4py import MPI

from hpcdist.collectives.plan.capabilities import gpu_for_messages
from hpcdist.device.paths import AWARE
from hpcdist.errors import ArgumentError
from hpcdist.parallel.experts import Dispatcher
from hpcdist.transport.mailbox import Mailbox
from hpcdist.util.backoff import wait_until

pytestmark = [pytest.mark.mpi, pytest.mark.gpu_sample, cuda_emulation.only]
RANK, SIZE = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size


def test_activations_cross_to_the_host_unless_mpi_is_aware(comm, memory):
    mailbox = Mailbox(comm, gpu_for_messages(comm))
    values = [np.arange(count * 3.0).reshape(count, 3) for count in (40_000, 0, 2)]
    arrays = [gpus.put(each).T for each in values]
    with counting() as counted:
        for array in (*arrays, values[2]):
            mailbox.send(array, (RANK + 1) % SIZE, 7)
        taken = []
        for _ in range(4):
            wait_until(lambda: mailbox.poll() or mailbox.has(7))
            taken.append(mailbox.take(7))
        mailbox.settle()
    assert bool(counted["bytes_to_host"]) == (memory.path != AWARE and SIZE > 1)
    assert [each.tolist() for each in taken] == [*(each.T.tolist() for each in values), values[2].tolist()]


def test_uint16_tokens_are_not_taken_for_bfloat16(comm, memory):
    dispatcher = Dispatcher(comm, SIZE, 2, dtype=ml_dtypes.bfloat16)
    batch = dispatcher.route(np.zeros((3, 1), int), np.ones((3, 1)))
    with pytest.raises(ArgumentError, match=r"must be bfloat16.* got uint16"):
        batch.dispatch(gpus.put(np.ones((3, 2), np.uint16)))
    dispatcher.close()


@pytest.mark.parametrize("topology", [None, [rank % 2 for rank in range(SIZE)]])
def test_tokens_cross_to_the_host_unless_mpi_is_aware(comm, memory, topology):
    if topology and len(set(comm.allgather(MPI.Get_processor_name()))) > 1:
        pytest.skip("needs one host")
    dispatcher, random = Dispatcher(comm, 7, 5, topology=topology), np.random.default_rng(RANK)
    for tokens in (30, 4 * RANK, 30):
        x = random.integers(-9, 9, (tokens, 5)).astype(np.float32)
        batch = dispatcher.route(random.integers(0, 7, (tokens, 3)), random.integers(1, 4, (tokens, 3)) / 2)
        there = gpus.put(x)
        with counting() as counted:
            inputs = batch.dispatch(there)
            outputs = batch.combine(inputs)
        assert inputs.tolist() == batch.dispatch(x).tolist()
        assert outputs.tolist() == batch.combine(inputs.get()).tolist()
    assert bool(counted["bytes_to_host"]) == (memory.path != AWARE)
    dispatcher.close()
