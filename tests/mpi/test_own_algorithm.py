"""User-defined schedules under MPI: correct ones run; all ranks reject incorrect or mismatched ones."""

from pathlib import Path

import numpy as np
import pytest
from mpi4py import MPI
from support.buffers import check, distinct

import hpcdist
from hpcdist import algorithms
from hpcdist.errors import AgreedError, ArgumentError

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
FILE = Path(__file__).parents[2] / "jobscripts" / "own_algorithm.py"
MINE = {name: f"{FILE}:{name}" for name in ("star", "stars", "forgetful")}


@pytest.mark.parametrize("name", ["star", "stars"])
def test_user_defined_schedule_runs(name):
    for given in (MINE[name], algorithms.allreduce(MINE[name], COMM.size)):
        for count in (0, 1, 7, 5000):
            values = distinct(COMM.size, count, "float32")
            x = values[COMM.rank].copy()
            plan = hpcdist.plan(COMM, x, algorithm=given)
            plan()
            check(x, values, "sum")
            assert plan.algorithm.startswith(f"{MINE[name]}@")
            plan.close()
            y = values[COMM.rank].copy()
            for _ in range(2):
                y[:] = values[COMM.rank]
                hpcdist.allreduce(COMM, y, algorithm=given)
                check(y, values, "sum")


@pytest.mark.mpi(min_size=3)
def test_straggler_aware_algorithm_gives_the_correct_sum():
    for count in (0, 1, 5000):
        values = distinct(COMM.size, count, "int32")
        x = values[COMM.rank].copy()
        hpcdist.allreduce(COMM, x, algorithm="sparing:1")
        check(x, values, "sum")


def test_registered_algorithm_runs_by_name():
    hpcdist.register("backwards", lambda size: algorithms.allreduce("tree", size))
    x = np.full(10, COMM.rank, np.int64)
    hpcdist.allreduce(COMM, x, "max", "backwards")
    assert (x == COMM.size - 1).all()


@pytest.mark.parametrize("given", [None, [*range(COMM.size)]])
def test_schedule_factory_receives_the_given_or_detected_topology(given):
    heard = []

    def listens(size, topology):
        heard.append(topology and [*topology])
        return algorithms.ring(size)

    name = "listens" if given else "looks"
    hpcdist.register(name, listens)
    hpcdist.plan(COMM, np.zeros(10), algorithm=name, topology=given).close()
    assert heard == [given or [0] * COMM.size]


@pytest.mark.mpi(min_size=2)
def test_incorrect_schedule_is_rejected_with_the_faulty_step():
    with pytest.raises(ArgumentError, match="<-- here"):
        hpcdist.plan(COMM, np.zeros(10), algorithm=MINE["forgetful"])
    with pytest.raises(ArgumentError, match="<-- here"):
        hpcdist.allreduce(COMM, np.zeros(10), algorithm=algorithms.allreduce(MINE["forgetful"], COMM.size))
    with pytest.raises(ArgumentError, match=f"for {COMM.size + 1} ranks, but {COMM.size} were requested"):
        hpcdist.plan(COMM, np.zeros(10), algorithm=algorithms.ring(COMM.size + 1))


@pytest.mark.mpi(min_size=2)
def test_mismatched_schedules_are_rejected_on_all_ranks():
    mine = algorithms.ring(COMM.size) if COMM.rank else algorithms.tree(COMM.size)
    with pytest.raises(AgreedError, match="algorithm='ring@"):
        hpcdist.plan(COMM, np.zeros(10), algorithm=mine)
    x = np.ones(3)
    hpcdist.allreduce(COMM, x)
    assert (x == COMM.size).all()
