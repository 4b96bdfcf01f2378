"""Between nodes, binary blocks runs in pieces, with the bits that it has on one node."""

import numpy as np
import pytest
from mpi4py import MPI

import hpcdist
from hpcdist.collectives.choose import decision
from hpcdist.kernels.reduce import HOST_DTYPES

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3, 5, 6)]


@pytest.mark.parametrize("op", ["sum", "avg"])
@pytest.mark.parametrize("dtype", ["float32", "float64", "float16", "bfloat16", "complex64"])
def test_calls_and_plans_keep_their_bits(monkeypatch, dtype, op):
    world = MPI.COMM_WORLD
    x = np.random.default_rng(world.rank).normal(size=20_011).astype(HOST_DTYPES[dtype])
    expected = hpcdist.allreduce(world, x.copy(), op=op, algorithm="binary_blocks").tobytes()
    monkeypatch.setattr(decision, "PIPELINED_PER_RANK", 1)
    monkeypatch.setenv("HPCDIST_TOPOLOGY", "node=1")
    comm = world.Dup()
    assert hpcdist.allreduce(comm, x.copy(), op=op, algorithm="binary_blocks").tobytes() == expected
    with hpcdist.plan(comm, x, op=op, algorithm="binary_blocks", segment_nbytes=1024) as plan:
        assert plan.schedule.chunks > comm.size
        plan()
    assert x.tobytes() == expected
    comm.Free()
