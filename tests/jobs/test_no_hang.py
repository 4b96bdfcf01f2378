"""Tests that a job with an error either exits or reports which rank is waiting for which.

These tests use the Python executor, which loads in half the time. `test_compiled.py` covers the compiled executor.
"""

import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from hpcdist.kernels.extension import SWITCH

PATIENCE = 60.0  # seconds; a job that takes longer is considered hung
COMMAND = [sys.executable, "-m", "hpcdist"]
FROM_A_LAUNCHER = ("OMPI_", "PMIX_", "PMI_", "PRTE_", "SLURM_", "HPCDIST_")
CLEAN = {name: value for name, value in os.environ.items() if not name.startswith(FROM_A_LAUNCHER)}

BEGIN = """
import os, sys, time
import numpy as np
import hpcdist
from mpi4py import MPI
comm = MPI.COMM_WORLD
buffer = np.zeros(100)

def until_told():
    while not os.path.exists("go"):
        time.sleep(0.01)
"""


class Job:
    """A program that runs on several ranks in its own directory."""

    def __init__(self, folder, ranks, program, **variables):
        self.folder = Path(folder)
        (self.folder / "program.py").write_text(BEGIN + program)
        command = [*COMMAND, "run", "-n", str(ranks), "--", sys.executable, "program.py"]
        self.process = subprocess.Popen(
            command,
            cwd=folder,
            env=CLEAN | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            start_new_session=True,
        )
        self.output = ""

    def __enter__(self):
        return self

    def __exit__(self, *error):
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.communicate()

    def end(self):
        """Wait for the job to exit and return its exit code."""
        rest, _ = self.process.communicate(timeout=PATIENCE)
        self.output += rest
        return self.process.returncode

    def read_until(self, text):
        """Read the job's output until a line contains `text`, and return that line."""
        for line in self.process.stdout:
            self.output += line
            if text in line:
                return line
        raise AssertionError(f"no {text!r} in the output of the job:\n{self.output}")

    def tell(self):
        """Release the ranks that are waiting in `until_told`."""
        (self.folder / "go").touch()


def by_python(folder, ranks, program, **variables):
    """Start a job that uses the Python executor."""
    return Job(folder, ranks, program, **{SWITCH: "0", **variables})


# --- a failure on one rank aborts the job ---


def test_exception_on_one_rank_aborts_the_job_with_its_traceback(tmp_path):
    program = """
plan = hpcdist.plan(comm, buffer, algorithm="ring")
if comm.rank == 1:
    raise ValueError("rank 1 gives up")
plan()
"""
    with by_python(tmp_path, 3, program) as job:
        assert job.end() != 0
    assert "hpcdist: rank 1 ends the job:\nTraceback (most recent call last):" in job.output
    assert "ValueError: rank 1 gives up" in job.output


@pytest.mark.long
def test_exception_between_blocking_calls_aborts_the_job(tmp_path):
    program = """
hpcdist.allreduce(comm, buffer)
buffer[comm.rank * 50]  # rank 2 has no element 100
hpcdist.allreduce(comm, buffer)
"""
    with by_python(tmp_path, 3, program) as job:
        assert job.end() != 0
    assert "hpcdist: rank 2 ends the job:" in job.output
    assert "IndexError: index 100 is out of bounds" in job.output


@pytest.mark.long
def test_exception_in_a_pipeline_aborts_the_job(tmp_path):
    program = """
from hpcdist.models import MLP
from hpcdist.parallel.pipeline.run import Pipeline
from hpcdist.parallel.pipeline.schedules import make
from hpcdist.parallel.pipeline.stage import stages_of

model, order = MLP((4,), 3, hidden=5), make("1f1b", comm.size, 3)
pipeline = Pipeline(comm, order, stages_of(model, model.initialize(0), order, comm.rank))

def feed(number):
    if number == 1:
        raise OSError("the samples are gone")
    return np.ones((2, 4), np.float32)

pipeline(feed, lambda number, logits: (0.0, logits))
"""
    with by_python(tmp_path, 2, program) as job:
        assert job.end() != 0
    assert "hpcdist: rank 0 ends the job:" in job.output
    assert "OSError: the samples are gone" in job.output


@pytest.mark.long
def test_error_raised_on_all_ranks_can_be_caught_and_the_job_continues(tmp_path):
    program = """
try:
    hpcdist.allreduce(comm, buffer[: 50 + comm.rank])
except hpcdist.ArgumentError as error:
    buffer[:] = 1
    print("caught", hpcdist.allreduce(comm, buffer)[0], error, flush=True)
"""
    with by_python(tmp_path, 3, program) as job:
        assert job.end() == 0
    assert job.output.count("caught 3.0 the ranks do not make the same call. rank 0: count=50; rank 1: count=51") == 3


# --- the watchdog ---


def test_watchdog_reports_the_rank_step_and_pending_transfer(tmp_path):
    program = """
plan = hpcdist.plan(comm, buffer, algorithm="recursive_doubling")
if comm.rank == 0:
    until_told()
plan()
"""
    with by_python(tmp_path, 2, program, HPCDIST_TIMEOUT="0.4") as job:
        line = job.read_until("in recursive_doubling")  # on a busy machine, binding may be slow and reported first
        job.tell()
        assert job.end() == 0
    assert "no progress" in line
    assert "rank 1 of 2 in recursive_doubling (sum, float64, 800 bytes, run 1), step 0 of 1: " in line
    assert "receive 800 bytes from rank 0" in line or "send 800 bytes to rank 0" in line


@pytest.mark.long
def test_watchdog_reports_a_stalled_gradient_reduction(tmp_path):
    program = """
from hpcdist.sgd.reduction.buckets import buckets_of
from hpcdist.sgd.reduction.reducer import Reducer
from hpcdist.optim.layers import layers_of

layers = layers_of({"weight": (100,)})
reducer = Reducer(comm, buffer, buckets_of(layers, 8), [{"algorithm": "recursive_doubling"}])
if comm.rank == 0:
    until_told()
reducer.ready("weight")
reducer.wait()
"""
    with by_python(tmp_path, 2, program, HPCDIST_TIMEOUT="0.4") as job:
        line = job.read_until("in recursive_doubling")
        job.tell()
        assert job.end() == 0
    assert "no progress" in line
    assert "rank 1 of 2 in recursive_doubling (sum, float64, 800 bytes, run 1), step 0 of 1: " in line


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("before", "call", "said"),
    [
        ("", "hpcdist.plan(comm, buffer)", "waits for all ranks to use a communicator for the first time"),
        ("hpcdist.plan(comm, buffer)", "hpcdist.plan(comm, buffer)", "waits for all ranks to agree on allreduce"),
        (
            "hpcdist.allreduce(comm, buffer)",
            "hpcdist.allreduce(comm, buffer)",
            "in allreduce by recursive_doubling, sum of float64 (800 bytes, call 3): the check that all ranks make",
        ),
        ("plan = hpcdist.plan(comm, buffer)", "plan.close()", "waits for all ranks to close a plan"),
    ],
)
def test_watchdog_detects_a_rank_that_does_not_enter_a_collective_call(tmp_path, before, call, said):
    program = f"{before}\nif comm.rank == 1:\n    until_told()\n{call}\n"
    with by_python(tmp_path, 2, program, HPCDIST_TIMEOUT="0.4") as job:
        line = job.read_until(f"rank 0 of 2 {said}")
        job.tell()
        assert job.end() == 0
    assert "no progress" in line


@pytest.mark.long
def test_watchdog_can_abort_the_job(tmp_path):
    program = """
plan = hpcdist.plan(comm, buffer, algorithm="ring")
if comm.rank == 2:
    until_told()
plan()
"""
    with by_python(tmp_path, 3, program, HPCDIST_TIMEOUT="0.4", HPCDIST_TIMEOUT_ACTION="abort") as job:
        assert job.end() == 70
    assert "no progress" in job.output
    assert "HPCDIST_TIMEOUT_ACTION=abort ends the job" in job.output


# --- launchers ---


@pytest.mark.long
@pytest.mark.parametrize("stuck_in", ["MPI", "Python"])
def test_ranks_exit_when_their_launcher_is_killed(tmp_path, stuck_in):
    program = f"""
from hpcdist.mpi.world import world
comm = world()
print("ready", os.getpid(), flush=True)
while "{stuck_in}" == "Python":
    pass
comm.Recv(buffer, (comm.rank + 1) % comm.size)
"""
    with by_python(tmp_path, 2, program) as job:
        ranks = [psutil.Process(int(job.read_until("ready").split()[1])) for _ in range(2)]
        os.kill(job.process.pid, signal.SIGKILL)
        _, alive = psutil.wait_procs(ranks, timeout=PATIENCE)
        for rank in alive:
            rank.kill()
    assert not alive


@pytest.mark.long
@pytest.mark.parametrize(
    ("variable", "advice"),
    [
        ("OMPI_COMM_WORLD_SIZE", "start it with the mpirun (or mpiexec) of the MPI in use"),
        ("SLURM_STEP_NUM_TASKS", "use srun --mpi=pmix for Open MPI, srun --mpi=pmi2 for MPICH"),
    ],
)
def test_launcher_mismatch_error_suggests_the_correct_launcher(variable, advice):
    command = [sys.executable, "-c", "from hpcdist.mpi.world import world; world()"]
    done = subprocess.run(
        command, env=CLEAN | {variable: "4"}, capture_output=True, text=True, timeout=PATIENCE, check=False
    )
    assert done.returncode == 1
    assert f"started 4 processes ({variable}), but each is a world of size 1 of its own" in done.stderr
    assert advice in done.stderr


def test_stale_session_directory_with_the_same_pid_does_not_block_a_launch(tmp_path):
    killed_before = 'mkdir "$TMPDIR/ompi.$$" && touch "$TMPDIR/ompi.$$/pmix.vm.tool" && exec "$@"'
    command = [*COMMAND, "run", "-n", "1", "--", "echo", "started"]
    variables = CLEAN | {"TMPDIR": str(tmp_path)}
    done = subprocess.run(
        ["sh", "-c", killed_before, "sh", *command], env=variables, capture_output=True, text=True, timeout=PATIENCE
    )
    assert (done.returncode, done.stdout) == (0, "started\n"), done.stderr


@pytest.mark.long
def test_two_jobs_with_colliding_open_mpi_file_names_do_not_interfere(tmp_path):
    program = """
comm.Barrier()
print("here", flush=True)
until_told()
for _ in range(1000):
    assert comm.allreduce(comm.rank + 1) == 3
"""
    # Open MPI names its files after 16 bits of the launcher's name, which ends in the PID unless it is set explicitly.
    folders = [tmp_path / name for name in ("one", "other")]
    for folder in folders:
        folder.mkdir()
    same = {"PMIX_SERVER_NSPACE": "same", "PMIX_SERVER_RANK": "0"}
    with Job(folders[0], 2, program, **same) as one, Job(folders[1], 2, program, **same) as other:
        for job in (one, other):
            job.read_until("here")
        for job in (one, other):
            job.tell()
        assert (one.end(), other.end()) == (0, 0), one.output + other.output


def test_rank_whose_script_has_ended_is_reported_as_finished(tmp_path):
    program = "average = hpcdist.plan(comm, buffer)\nfor batch in range(3 - comm.rank):\n    average()"
    with Job(tmp_path, 2, program, HPCDIST_TIMEOUT="1") as job:
        assert "rank 1 (process" in job.read_until("has finished its script and is exiting")


def test_interface_that_one_rank_lacks_is_an_error_on_all_ranks(tmp_path):
    program = """
os.environ["HPCDIST_INTERFACE"] = "absent0" if comm.rank else "lo"
try:
    hpcdist.allreduce(comm, buffer)
except RuntimeError as error:
    print(f"{error}\\n", end="")
"""
    with Job(tmp_path, 2, program) as job:
        assert job.end() == 0
        assert job.output.count("rank 1: HPCDIST_INTERFACE=absent0 matches no network interface") == 2
