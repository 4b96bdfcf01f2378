"""Wrapped communicators, and calls whose results the drop-in tests compare with those of the MPI library."""

import numpy as np
import pytest
from mpi4py import MPI
from support.blocking_cases import OnlyDlpack

import hpcdist
from hpcdist.dropin import survey
from hpcdist.dropin.communicator import Policy
from hpcdist.dropin.report import CallReport

COMM = MPI.COMM_WORLD
RANK, SIZE = COMM.rank, COMM.size
LAST = SIZE - 1
IN_PLACE = MPI.IN_PLACE


class Paths(list):
    """Stands in for the report, and lists the path of each call."""

    timed = CallReport.timed

    def __bool__(self):
        return True

    def record(self, method, path, nbytes, nanoseconds):
        self.append(path)


def discard_idle_engines():
    idle = survey.IDLE
    while idle._engines:
        idle._engines.pop().free()
    idle.discarded = 0


@pytest.fixture
def paths(monkeypatch):
    """Record the paths. Each test starts without engines, because an engine keeps the settings of its set-up."""
    discard_idle_engines()
    hpcdist.wrap(COMM)  # the default policy is cached, so create it before the report is replaced
    monkeypatch.setattr(Policy, "report", Paths())
    return Policy.report


@pytest.fixture
def always(comm, paths):
    return Policy(always=True).wrap(comm)


@pytest.fixture
def by_speed(comm, paths):
    return Policy(always=False).wrap(comm)


def data(count, dtype="i4"):
    return (np.random.default_rng([RANK, count]).integers(0, 5, count) + RANK).astype(dtype)


N = 6
COUNTS = [(3 * rank + 2) % 4 for rank in range(SIZE)]
GAPS = [5 * rank for rank in reversed(range(SIZE))]
TO, FROM = (
    [(a + 2 * b) % 4 for a, b in pairs]
    for pairs in ([(RANK, r) for r in range(SIZE)], [(r, RANK) for r in range(SIZE)])
)
SYMMETRIC = [(RANK + rank) % 3 for rank in range(SIZE)]
ROOT = RANK == LAST

# Each call gets a communicator and two arrays of N * SIZE elements.
CALLS = {
    "Barrier": lambda c, x, y: c.Barrier(),
    "Allreduce": lambda c, x, y: c.Allreduce(x, y),
    "Allreduce in place": lambda c, x, y: c.Allreduce(IN_PLACE, x, op=MPI.MAX),
    "Allreduce with None for in place": lambda c, x, y: c.Allreduce(None, [x, MPI.INT]),
    "Allreduce with keywords": lambda c, x, y: c.Allreduce(op=MPI.BOR, recvbuf=y, sendbuf=x),
    "Allreduce with datatypes": lambda c, x, y: c.Allreduce([x, MPI.INT], [y, MPI.INT], MPI.BXOR),
    "Allreduce as another datatype": lambda c, x, y: c.Allreduce([x, MPI.BYTE], [y, MPI.BYTE], MPI.BOR),
    "Allreduce with counts": lambda c, x, y: c.Allreduce((x, (4, 1), "i"), [y, 4, 2, MPI.INT], MPI.PROD),
    "Allreduce of truth values": lambda c, x, y: c.Allreduce(x, y, MPI.LXOR),
    "Allreduce of other shapes": lambda c, x, y: c.Allreduce(x.reshape(2, -1), y.reshape(-1, 3).T),
    "Allreduce of foreign arrays": lambda c, x, y: c.Allreduce(OnlyDlpack(x) if RANK else x.data, y.data),
    "Allreduce of nothing": lambda c, x, y: c.Allreduce([None, 0, MPI.INT], [None, 0, MPI.INT]),
    "Reduce": lambda c, x, y: c.Reduce(x, y if ROOT else None, root=LAST),
    "Reduce in place": lambda c, x, y: c.Reduce(IN_PLACE if ROOT else x, y, MPI.MIN, LAST),
    "Reduce_scatter_block": lambda c, x, y: c.Reduce_scatter_block(x, y[:N]),
    "Reduce_scatter_block in place": lambda c, x, y: (c.Reduce_scatter_block(IN_PLACE, x), x[N:].fill(0)),
    "Reduce_scatter": lambda c, x, y: c.Reduce_scatter(x[: sum(COUNTS)], y[: COUNTS[RANK]], COUNTS),
    "Reduce_scatter in place": lambda c, x, y: (
        c.Reduce_scatter(IN_PLACE, x[: sum(COUNTS)], COUNTS),
        x[COUNTS[RANK] :].fill(0),
    ),
    "Bcast": lambda c, x, y: c.Bcast(x.tobytes() if ROOT else [x, MPI.BYTE], root=LAST),
    "Gather": lambda c, x, y: c.Gather(x[:N], y, LAST),
    "Gather in place": lambda c, x, y: c.Gather(IN_PLACE if ROOT else [x, 2], [y, 2] if ROOT else None, LAST),
    "Scatter": lambda c, x, y: c.Scatter(x if ROOT else None, y[:N], LAST),
    "Scatter in place": lambda c, x, y: c.Scatter(x, IN_PLACE if ROOT else y[:N], LAST),
    "Allgather": lambda c, x, y: c.Allgather(x[:N], y),
    "Allgather in place": lambda c, x, y: c.Allgather(IN_PLACE, x),
    "Alltoall": lambda c, x, y: c.Alltoall([x, 2, MPI.INT], [y, 1, MPI.TWOINT] if ROOT else [y, 2]),
    "Alltoall in place": lambda c, x, y: c.Alltoall(IN_PLACE, x),
    "Allgatherv": lambda c, x, y: c.Allgatherv([x, COUNTS[RANK]], [y, COUNTS]),
    "Allgatherv in place with gaps": lambda c, x, y: c.Allgatherv(IN_PLACE, [x, (COUNTS, GAPS if ROOT else None)]),
    "Gatherv": lambda c, x, y: c.Gatherv(x[: COUNTS[RANK]], [y, COUNTS, GAPS, MPI.INT] if ROOT else None, LAST),
    "Gatherv in place": lambda c, x, y: c.Gatherv(IN_PLACE if ROOT else x[:2], [y, (2, 3)], LAST),
    "Scatterv": lambda c, x, y: c.Scatterv([x, (COUNTS, GAPS)] if ROOT else None, y[: COUNTS[RANK]], LAST),
    "Scatterv in place": lambda c, x, y: c.Scatterv(x[:-1], IN_PLACE if ROOT else y[:N], LAST),
    "Alltoallv": lambda c, x, y: c.Alltoallv([x, (TO, GAPS)], [y, FROM]),
    "Alltoallv in place": lambda c, x, y: c.Alltoallv(IN_PLACE, [x, SYMMETRIC]),
}


def assert_same_as_library(comm, call, count=N * SIZE, dtype="i4"):
    wanted, found = ([data(count, dtype), data(count + 1, dtype)[1:].copy()] for _ in range(2))
    call(comm.unwrapped, *wanted)
    call(comm, *found)
    np.testing.assert_array_equal(found, wanted)
