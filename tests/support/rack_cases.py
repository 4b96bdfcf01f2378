"""Collectives between nodes in several racks, on host or device arrays. Each rank is made a node."""

import numpy as np
import pytest
from mpi4py import MPI

import hpcdist
from hpcdist.util.host.placement import OVERRIDE, RACK

RANK, SIZE = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size


def in_racks(monkeypatch, rack_of=lambda rank: rank % 2, per_node=1):
    """Return a new communicator with these racks."""
    monkeypatch.setenv(OVERRIDE, f"node={per_node}")
    monkeypatch.setenv(RACK, f"rack{rack_of(RANK // per_node)}")
    comm = MPI.COMM_WORLD.Dup()
    hpcdist.barrier(comm)
    return comm


def check_all_three(comm, put, algorithm, count):
    """Compare the three collectives with NumPy, also with unequal counts. `put` moves an array to the tested memory."""
    values = np.random.default_rng(count).integers(-99, 99, (SIZE, count)).astype(np.float32)
    total = values.sum(axis=0)
    assert hpcdist.allreduce(comm, put(values[RANK].copy()), algorithm=algorithm).tolist() == total.tolist()
    for counts in (None, [count - count // 3, *[0] * (SIZE - 2), count // 3]):
        ends = np.cumsum([0, *counts]) if counts else np.arange(SIZE + 1) * count // SIZE
        own, how = slice(*ends[RANK : RANK + 2]), {"algorithm": algorithm, "counts": counts}
        part = hpcdist.reduce_scatter(comm, put(values[RANK].copy()), **how)
        assert part.tolist() == total[own].tolist()
        assert hpcdist.allgather(comm, part, out=put(np.zeros(count, np.float32)), **how).tolist() == total.tolist()


ALGORITHMS = pytest.mark.parametrize("algorithm", ["auto", "racks:ring+3", "by_rack:ring", "binary_blocks"])
