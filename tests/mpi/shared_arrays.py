"""Communicators and helpers for the tests of hpcdist.empty arrays."""

import importlib.util

import pytest
from mpi4py import MPI

import hpcdist
from hpcdist.kernels.extension import SWITCH

COMM = MPI.COMM_WORLD
RANK, SIZE = COMM.rank, COMM.size
LAST = SIZE - 1


@pytest.fixture(params=["flags", "messages"])
def waiting(request, monkeypatch):
    """Select how ranks synchronize: with compiled flags, or with messages as they do without the C engine."""
    if request.param == "messages":
        monkeypatch.setenv(SWITCH, "0")
    elif importlib.util.find_spec("hpcdist.kernels._engine") is None:
        pytest.skip("needs the C extensions")
    return request.param


@pytest.fixture
def comm(waiting):
    """Yield a fresh communicator without allocations from other tests."""
    duplicate = COMM.Dup()
    yield duplicate
    duplicate.Free()


def filled(comm, values):
    """Return a shared array that holds this rank's row of `values`."""
    array = hpcdist.empty(values[0].shape, values.dtype, comm)
    array[...] = values[comm.rank]
    return array
