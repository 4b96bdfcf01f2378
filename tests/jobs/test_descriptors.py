"""Every way in makes room for a TCP connection to each rank, and otherwise leaves the limit on open files alone."""

import resource
import sys

import pytest
from support.commands import run_in

from hpcdist.util.host import open_files

PROGRAM = """
import resource, sys
import numpy as np
from mpi4py import MPI
import hpcdist
from hpcdist import checkpoint, explicit
from hpcdist.mpi.world import world
from hpcdist.util.host import open_files

for entry in sys.argv[1:]:
    comm, weights = MPI.COMM_WORLD.Dup(), np.ones(3)
    open_files._sockets = 0
    resource.setrlimit(resource.RLIMIT_NOFILE, (100, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    eval(entry)
    assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] == 260, entry
"""
ENTRIES = [
    "world()",  # of train, sweep and the other commands
    "hpcdist.allreduce(comm, weights)",
    "hpcdist.plan(comm, weights).close()",
    "hpcdist.wrap(comm)",
    "explicit.allreduce(comm, weights)",
    "checkpoint.Store(comm, 'store')",
    "hpcdist.Run('run', comm=comm)",
    "hpcdist.DistributedOptimizer(comm, {'w': weights}, 'sgd', 1.0).close()",
]


def test_every_entry_raises_a_low_limit(tmp_path):
    launch = sys.executable, "-m", "hpcdist", "run", "-n", "2", "--"
    code, output = run_in(tmp_path, *launch, sys.executable, "-c", PROGRAM, *ENTRIES)
    assert code == 0, output


@pytest.mark.parametrize(
    ("ranks", "files", "hard", "expected"),
    [(1, 0, 8192, 1024), (128, 0, 8192, 1024), (1000, 0, 8192, 4252), (1000, 0, 2048, 2048), (1000, 1000, 8192, 4996)],
)
def test_the_limit_follows_the_ranks_and_the_files(monkeypatch, ranks, files, hard, expected):
    limits = [(1024, hard)]
    monkeypatch.setattr(open_files, "_sockets", 0)
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: limits.append(new))
    open_files.reserve_sockets(ranks)
    assert open_files.allow_open_files(files) == files
    assert limits[-1] == (expected, hard)
