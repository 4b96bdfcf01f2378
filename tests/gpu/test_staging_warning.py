"""Staging that the program has not asked for is logged once, on every way in."""

import gpus
import numpy as np
import pytest
from default_path import automatic_path
from gpus import cupy
from mpi4py import MPI
from support.training import train

import hpcdist
from hpcdist.device import paths
from hpcdist.parallel.experts import Dispatcher
from hpcdist.transport.mpi import transport_of
from hpcdist.util import notes
from hpcdist.util.host.placement import OVERRIDE

__all__ = ["automatic_path"]  # fixtures

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.gpu_sample]


def run_plan(comm, array):
    with hpcdist.plan(comm, array) as plan:
        plan()


def run_optimizer(comm, array):
    with hpcdist.DistributedOptimizer(comm, [array.copy()], "sgd", 0.1) as optimizer:
        optimizer.step([array])


@pytest.fixture
def logged(caplog):
    """Return a function that lists the warnings about staging."""
    notes.forget()
    return lambda: [message for message in caplog.messages if "staged through host memory" in message]


@pytest.mark.parametrize("call", [hpcdist.allreduce, hpcdist.bcast, run_plan, run_optimizer])
@pytest.mark.parametrize("asked", [paths.AUTO, paths.STAGED])
def test_staging_between_nodes_is_logged_once_unless_it_was_requested(comm, monkeypatch, logged, call, asked):
    transport_of(MPI.COMM_WORLD)  # so that later tests find its real nodes
    monkeypatch.setenv(OVERRIDE, "node=1")
    monkeypatch.setenv(paths.ENVIRONMENT, asked)
    for count in (8, 5000):
        call(comm, cupy.ones(count, "f"))
    assert len(logged()) == (comm.rank == 0 and asked == paths.AUTO and not gpus.IS_AWARE)
    assert all("not CUDA-aware" in message for message in logged())


def test_unshareable_memory_is_logged_unless_the_rank_is_alone(comm, logged):
    run_plan(MPI.COMM_SELF, gpus.pooled(8, "f"))
    assert not logged()
    run_plan(comm, gpus.pooled(8, "f"))
    assert len(logged()) == (comm.rank == 0)


@pytest.mark.ranks(2)
def test_staged_activations_are_logged_once(comm, shared, logged):
    train(shared, comm, device="cuda", data="teacher", steps=2, pp=2)
    assert len(logged()) == (comm.rank == 0 and not gpus.IS_AWARE)


def test_staged_tokens_are_logged_once(comm, logged):
    dispatcher = Dispatcher(comm, 7, 5)
    batch = dispatcher.route(np.arange(6).reshape(6, 1), np.ones((6, 1)))
    batch.combine(batch.dispatch(cupy.ones((6, 5), "f")))
    dispatcher.close()
    assert len(logged()) == (comm.rank == 0 and not gpus.IS_AWARE)
