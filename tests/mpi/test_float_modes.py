"""Results keep their bits if some ranks flush subnormals to zero or round in another direction."""

import math
from contextlib import closing

import ml_dtypes
import numpy as np
import pytest
from mpi4py import MPI
from support.float_modes import MODES, float_mode

import hpcdist
from hpcdist.codecs import CODECS
from hpcdist.kernels import host_loops
from hpcdist.kernels.extension import SWITCH
from hpcdist.kernels.float_mode import is_default_mode
from hpcdist.kernels.reduce import DTYPES

pytestmark = pytest.mark.mpi

RANK = MPI.COMM_WORLD.rank
SIZE = MPI.COMM_WORLD.size
FLOATS = [dtype for dtype in DTYPES.values() if dtype.kind != "i"]
OWN_MODES = [None if RANK == 1 else mode for mode in MODES]


@pytest.fixture(autouse=True, params=["default", "python"])
def implementation(request, monkeypatch):
    if request.param == "python":
        monkeypatch.setenv(SWITCH, "0")
        monkeypatch.setattr(host_loops, "_module", lambda: None)


def values_of(dtype, count):
    """Return this rank's random numbers. The second half is subnormal."""
    values = np.random.default_rng(RANK).uniform(-1, 1, count)
    values[count // 2 :] *= float(ml_dtypes.finfo(dtype).smallest_normal)
    return values.astype(dtype)


def test_importing_hpcdist_leaves_the_default_mode():
    host_loops.loops_for()
    assert is_default_mode()


@pytest.mark.parametrize("dtype", FLOATS, ids=str)
def test_subnormals_are_added_in_the_vector_loop_and_its_tail(comm, dtype):
    units = np.full(67, 3, f"u{dtype.itemsize}")
    with float_mode("flush"):
        hpcdist.allreduce(comm, units.view(dtype))
    assert units.tolist() == [3 * SIZE] * 67


@pytest.mark.sampled
@pytest.mark.parametrize("op", ["sum", "avg", "prod", "max"])
@pytest.mark.parametrize("dtype", FLOATS, ids=str)
def test_reductions_keep_their_bits(comm, dtype, op):
    for count in (11, 20_011):
        values = values_of(dtype, count)
        results = set()
        for mode in [*OWN_MODES, None]:
            with float_mode(mode):
                results.add(hpcdist.allreduce(comm, values.copy(), op=op).tobytes())
        assert len(results.union(*comm.allgather(results))) == 1


@pytest.mark.parametrize("dtype", FLOATS, ids=str)
def test_global_sum_stays_exact(comm, dtype):
    for values in np.split(values_of(dtype, 2200), 2):
        expected = math.fsum(np.concatenate(comm.allgather(values.astype(float))))
        for mode in OWN_MODES:
            with float_mode(mode):
                total = hpcdist.global_sum(comm, values)
            assert total == expected


@pytest.mark.sampled
@pytest.mark.parametrize("codec", ["", *CODECS])
def test_plans_and_codecs_keep_their_bits(comm, codec):
    results = set()
    for mode in [*OWN_MODES, None]:
        values = values_of(np.float32, 4000 * SIZE)
        with float_mode(mode), closing(hpcdist.plan(comm, values, codec=codec)) as plan:
            plan()
            plan()  # with the residual of the first run
        results.add(values.tobytes())
    assert len(results.union(*comm.allgather(results))) == 1
