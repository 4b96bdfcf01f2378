"""A program may end while its plans are in flight, whether all ranks have started them or only some."""

import sys

import pytest
from support.commands import run_in
from support.pages import HPCDIST

from hpcdist.errors import HUNG

PRELUDE = """
import threading, time
import numpy as np
from mpi4py import MPI
import hpcdist
from hpcdist.util import call_thread, watchdog
call_thread.EXIT_PATIENCE = 0.2
watchdog.DEADLOCK_POLL_SECONDS = 0.05
comm = MPI.COMM_WORLD.Dup()
x = np.ones(1 << 20, np.float32)
"""
WORK = {
    "plan": "plan = hpcdist.plan(comm, x, algorithm={!r})\nstart = plan.start",
    "optimizer": (
        "optimizer = hpcdist.DistributedOptimizer(\n"
        "    comm, {{name: x.copy() for name in 'abc'}}, 'sgd', 0.1, algorithm={!r}, bucket_bytes=1\n"
        ")\n"
        "start = lambda: [optimizer.ready(name, x) for name in 'cba']"
    ),
}


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


def run_program(folder, ranks, *lines):
    (folder / "program.py").write_text("\n".join([PRELUDE, *lines]))
    command = HPCDIST, "run", "-n", str(ranks), "--", sys.executable, "program.py"
    return run_in(folder, *command, HPCDIST_TOPOLOGY="node=1")


@pytest.mark.long
@pytest.mark.parametrize(
    ("ranks", "work", "algorithm", "starts", "ending"),
    [
        (4, "plan", "mpi", "True", ""),
        (2, "optimizer", "mpi", "comm.rank", "comm.Free()"),
        soak(3, "plan", "mpi", "True", "MPI.Finalize(); assert plan.test() and set(x) == {3}"),
        soak(3, "plan", "mpi", "True", "comm.Free(); plan.wait(); assert set(x) == {3}"),
        soak(4, "plan", "mpi", "comm.rank", "del plan, start, x"),
        soak(3, "plan", "ring", "comm.rank", "MPI.Finalize()"),
        soak(4, "optimizer", "mpi", "True", ""),
        soak(3, "optimizer", "ring", "True", "MPI.Finalize()"),
    ],
)
def test_work_in_flight_does_not_disturb_the_exit(tmp_path, ranks, work, algorithm, starts, ending):
    assert run_program(tmp_path, ranks, WORK[work].format(algorithm), f"if {starts}: start()", ending) == (0, "")


LATE = """
from hpcdist.mpi.out_of_band import OUT_OF_BAND
while comm.rank and OUT_OF_BAND.is_running(0):
    time.sleep(0.01)
start()
if comm.rank:
    plan.wait()
    assert set(x) == {2}
"""


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["ring", pytest.param("mpi", id="library", marks=pytest.mark.soak)])
def test_a_rank_that_has_ended_completes_its_run_with_a_late_one(tmp_path, algorithm):
    assert run_program(tmp_path, 2, WORK["plan"].format(algorithm), LATE) == (0, "")


STUCK = """
from hpcdist.collectives.run.library import host as library
library.is_as_fast_nonblocking = lambda *_: False
plan = hpcdist.plan(comm, x, algorithm="mpi")
plan.bound._call = threading.Event().wait
plan.start()
"""


@pytest.mark.soak
def test_a_call_that_never_returns_aborts_the_job_with_a_message(tmp_path):
    code, output = run_program(tmp_path, 2, STUCK)
    assert code in (HUNG, 9), output
    assert "the program has ended, but rank" in output
    assert "in MPI_Allreduce" in output
