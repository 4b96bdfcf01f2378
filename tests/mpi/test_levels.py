"""Calls and plans on nodes with caches and sockets, which HPCDIST_TOPOLOGY makes up."""

import random

import numpy as np
import pytest
from mpi4py import MPI
from support.blocking_cases import CONTIGUOUS, draw, run
from support.matrix import WHOLE

import hpcdist
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.transport import mpi
from hpcdist.util.host.placement import OVERRIDE

pytestmark = [pytest.mark.mpi(min_size=3), pytest.mark.compiled]

RANK, SIZE = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size
TOPOLOGIES = ["cache=2,socket=4", f"cache=2,node={-(-SIZE // 2)}"]


@pytest.fixture(params=TOPOLOGIES, ids=["one node", "two nodes"])
def levels(request, monkeypatch):
    monkeypatch.setenv(OVERRIDE, request.param)
    return request.param


@pytest.mark.sampled
@pytest.mark.extra_ranks(4, 5, 8)
def test_random_calls_and_plans_are_right(comm, levels):
    luck = random.Random(f"{levels}/{SIZE}")
    for _ in range(300 if WHOLE else 40 if SIZE == 3 else 12):
        case = draw(luck, SIZE, largest=100_000).again(algorithm="auto")
        run(comm, case)
        run(comm, case.again(layouts=CONTIGUOUS, planned=True))


@pytest.mark.parametrize("allocate", [np.empty, hpcdist.empty], ids=["ordinary", "zero-copy"])
def test_auto_uses_shared_memory_and_the_levels(comm, levels, allocate):
    x = allocate(100_001, np.float32, **({"comm": comm} if allocate is hpcdist.empty else {}))
    x[:] = np.arange(x.size) % 7 + RANK
    plan = hpcdist.plan(comm, x, op="avg")
    plan()
    assert plan.algorithm.partition(":")[0] == "shared"
    assert any(step.is_local for step in plan.schedule.steps)
    assert (plan.executor == "bounce_buffers") == (allocate is np.empty)
    assert (x == np.arange(x.size) % 7 + (SIZE - 1) / 2).all()


@pytest.mark.parametrize("counts", [(8, 9), (8, 100_000), (100_000, 100_001)])
@pytest.mark.parametrize("collective", ["allreduce", "bcast", "allgather"])
def test_different_calls_are_found_at_every_level(comm, levels, collective, counts):
    for odd in range(SIZE):
        x = np.full(counts[odd == RANK], RANK + 1.0)
        with pytest.raises(ArgumentError, match="do not make the same call"):
            getattr(hpcdist, collective)(comm, x)
        assert (x == RANK + 1).all()
    assert hpcdist.allreduce(comm, np.ones(1)) == SIZE


def test_invalid_topology_on_one_rank_is_an_error_on_all(comm, monkeypatch):
    monkeypatch.setenv(OVERRIDE, "cache=2" if RANK else "caches")
    with pytest.raises(AgreedError, match=f"rank 0: {OVERRIDE} must give"):
        hpcdist.barrier(comm)


@pytest.mark.parametrize(("quota", "is_shared"), [(None, False), (SIZE, False), (SIZE - 0.5, True)])
def test_cpu_quota_counts_as_sharing_cores(comm, monkeypatch, quota, is_shared):
    monkeypatch.setattr(mpi.os, "sched_getaffinity", lambda _: {RANK})
    monkeypatch.setattr(mpi, "yields_when_idle", lambda: False)
    monkeypatch.setattr("hpcdist.transport.members.quota", lambda: quota)
    assert mpi.transport_of(comm).oversubscribed == is_shared
