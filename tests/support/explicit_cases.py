"""Tests of `hpcdist.explicit` against the engine. The importing module provides the fixture `device`."""

import numpy as np
import pytest
from mpi4py import MPI

import hpcdist
from hpcdist import explicit
from hpcdist.functions.stand_in import StandIn
from hpcdist.kernels.reduce import HOST_DTYPES
from hpcdist.mpi import large_messages, watched

COMM = MPI.COMM_WORLD
DTYPES = ("float32", "float64", "float16", "bfloat16", "int32", "complex64")


def with_largest_count(comm, largest, monkeypatch):
    """Lower the limit on a message, and return a communicator that refuses longer ones, as MPI does above 2^31 - 1."""

    class Limited(StandIn):
        def Sendrecv(self, sendbuf, dest, sendtag, recvbuf, source, recvtag):
            assert max(sendbuf.size, recvbuf.size) <= largest
            super().Sendrecv(sendbuf, dest, sendtag, recvbuf, source, recvtag)

    for module in (large_messages, watched):
        monkeypatch.setattr(module, "LARGEST_COUNT", largest)
    return Limited(comm)


def assert_same_bits_as_the_engine(comm, device, algorithm, seed, dtypes=DTYPES):
    """Compare both phases with `hpcdist.allreduce` on the host, for counts around the number of ranks and beyond."""
    scatter_reduce, all_gather = explicit.ALGORITHMS[algorithm]
    shared = np.random.default_rng([seed, comm.size])
    counts = [0, 1, comm.size - 1, comm.size, comm.size + 1, *shared.integers(2, 20_000, 3)]
    for count in counts:
        own = np.random.default_rng([seed, count, comm.rank])
        values = (own.normal(size=count) * 10 ** own.uniform(-2, 2, count)).astype(HOST_DTYPES[shared.choice(dtypes)])
        expected = hpcdist.allreduce(comm, values.copy(), algorithm=algorithm)
        buffer = device.put(values.copy())
        part = scatter_reduce(comm, buffer)
        assert device.get(buffer)[part].tobytes() == expected[part].tobytes()
        parts = comm.allgather(range(count)[part])
        assert sorted(index for indices in parts for index in indices) == [*range(count)]
        all_gather(comm, buffer)
        assert device.get(buffer).tobytes() == expected.tobytes()


@pytest.mark.parametrize("algorithm", explicit.ALGORITHMS)
def test_a_parameter_update_between_the_phases_reaches_all_ranks(device, algorithm):
    scatter_reduce, all_gather = explicit.ALGORITHMS[algorithm]
    gradient = device.put(np.full((5, 7), COMM.rank + 1.0, np.float32))
    weights = device.put(np.arange(35, dtype=np.float32))
    part = scatter_reduce(COMM, gradient)
    weights[part] -= gradient.reshape(-1)[part]
    all_gather(COMM, weights)
    assert (device.get(weights) == np.arange(35) - COMM.size * (COMM.size + 1) / 2).all()


@pytest.mark.parametrize("algorithm", explicit.ALGORITHMS)
def test_messages_above_the_largest_count_are_split(device, algorithm, monkeypatch):
    comm = with_largest_count(COMM, 1000, monkeypatch)
    scatter_reduce, all_gather = explicit.ALGORITHMS[algorithm]
    for dtype in ("int8", "float16", "float32", "float64"):
        piece = 992 // np.dtype(dtype).itemsize
        for count in (piece + 9, COMM.size * piece + 1, 2 * COMM.size * piece - 1):  # chunks of unequal piece counts
            values = (np.arange(count) % 7).astype(dtype)
            buffer = device.put(values.copy())
            scatter_reduce(comm, buffer)
            all_gather(comm, buffer)
            assert (device.get(buffer) == COMM.size * values).all()
