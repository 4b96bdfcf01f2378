"""A call whose sum would be wrong is refused on all ranks: masked values, `shadowed`, and unknown algorithms."""

import numpy as np
import pytest
from mpi4py import MPI

import hpcdist
from hpcdist import algorithms, explicit
from hpcdist.collectives.agree.signature import CALLS
from hpcdist.train.settings.config import Config, ConfigError

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
IS_LAST = COMM.rank == COMM.size - 1


def step_with(comm, gradient):
    with hpcdist.DistributedOptimizer(comm, [np.zeros(gradient.shape)], "sgd", 0.1) as optimizer:
        optimizer.step([gradient])


@pytest.mark.parametrize(
    "call",
    [
        hpcdist.allreduce,
        hpcdist.reduce,
        hpcdist.reduce_scatter,
        hpcdist.allgather,
        hpcdist.bcast,
        hpcdist.plan,
        explicit.allreduce,
        lambda comm, array: hpcdist.allreduce(comm, [np.ones(2), array]),
        lambda comm, array: hpcdist.allreduce(comm, {"count": 1, "field": array}),
        step_with,
    ],
)
def test_masked_values_on_one_rank_are_refused_on_all(call):
    values = np.array([1.0, -9999.0] * COMM.size)
    hpcdist.allreduce(COMM, values.copy())  # so that compiled code knows such calls
    with pytest.raises(hpcdist.ArgumentError, match=r"filled\(0\)"):
        call(COMM, np.ma.masked_less(values, 0) if IS_LAST else values)


@pytest.mark.parametrize("phase", [phase for phases in explicit.ALGORITHMS.values() for phase in phases])
def test_each_explicit_phase_refuses_masked_values(phase):
    with pytest.raises(hpcdist.ArgumentError, match=r"filled\(0\)"):
        phase(COMM, np.ma.masked_less([1.0, -1.0], 0))


def test_global_sum_leaves_out_the_masked_values_in_a_list():
    assert hpcdist.global_sum(COMM, [np.ma.masked_less([1.0, -9.0], 0), np.ones(2)]) == 3 * COMM.size


def test_explicit_accepts_a_masked_array_that_hides_nothing():
    assert explicit.allreduce(COMM, np.ma.masked_less([1.0, 1.0], 0)).tolist() == [COMM.size] * 2


@pytest.mark.parametrize("name", ["shadowed", "shadowed:tree"])
@pytest.mark.parametrize(
    "call",
    [
        lambda name: hpcdist.allreduce(COMM, np.ones(9), algorithm=name),
        lambda name: hpcdist.allreduce(COMM, [np.ones(9)], algorithm=name),
        lambda name: hpcdist.allreduce(COMM, 1, algorithm=name),
        lambda name: hpcdist.plan(COMM, np.ones(9), algorithm=name),
        lambda name: hpcdist.DistributedOptimizer(COMM, [np.ones(9)], "sgd", 0.1, algorithm=name),
        lambda name: Config(algorithm=name),
    ],
)
def test_shadowed_is_refused(call, name):
    with pytest.raises((hpcdist.ArgumentError, ConfigError), match="leaves the last rank out"):
        call(name)


@pytest.mark.mpi(min_size=2)
def test_the_schedule_of_shadowed_is_no_all_reduce():
    with pytest.raises(hpcdist.ArgumentError, match="all-reduce"):
        hpcdist.allreduce(COMM, np.ones(9), algorithm=algorithms.allreduce("shadowed", COMM.size))


@pytest.mark.parametrize("comm", [COMM, MPI.COMM_SELF], ids=["all ranks", "one rank"])
@pytest.mark.parametrize("collective", CALLS)
def test_an_unknown_algorithm_is_refused(comm, collective):
    whole, part = np.ones(comm.size), np.ones(1)
    arrays = {"gather": (part, whole), "scatter": (whole, part), "alltoall": (whole, whole.copy())}
    given = arrays.get(collective, (whole,))
    with pytest.raises(hpcdist.ArgumentError, match="'rung'"):
        getattr(hpcdist, collective)(comm, *given, algorithm="rung")
    with pytest.raises(hpcdist.ArgumentError, match="'rung'"):
        hpcdist.plan(comm, *given, collective=collective, algorithm="rung")


@pytest.mark.parametrize("buffer", [[np.ones(2), np.ones(3)], {"a": np.ones(2)}, np.ones(0), 1.5])
def test_an_unknown_algorithm_is_refused_for_any_buffer(buffer):
    with pytest.raises(hpcdist.ArgumentError, match="'rung'"):
        hpcdist.allreduce(COMM, buffer, algorithm="rung")
