"""Run MPI jobs in the guest, with one rank on each host name.

Imports take most of the time under emulation, so this process makes them once and forks the ranks. mpirun starts only
placeholders. Each rank takes over the environment and the host name of one.
"""

import ctypes
import fcntl
import gc
import importlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import mpi4py

JOB = Path("/job")
SECONDS = 900  # for one job
SETTINGS = {
    "HPCDIST_TIMEOUT": str(SECONDS),
    "OMPI_MCA_mpi_yield_when_idle": "1",
}
TCP = {"OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "self,tcp", "OMPI_MCA_osc": "^ucx"}


def become_rank(placeholder, program, report):
    """Run `program` as the rank that mpirun has started as the process `placeholder`, and exit."""
    from mpi4py import MPI

    signal.alarm(SECONDS)
    variables = Path(f"/proc/{placeholder}/environ").read_text().rstrip("\0").split("\0")
    os.environ.update(variable.split("=", 1) for variable in variables)
    with Path(f"/proc/{placeholder}/ns/uts").open() as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
    MPI.Init_thread()
    program(report)
    sys.exit()


def run_job(name, size, transport, program):
    """Run `program` on `size` hosts, and write the ranks' exit codes to NAME.codes."""
    print(f"== {name}")
    lock = os.open("/run/job", os.O_CREAT)
    fcntl.flock(lock, fcntl.LOCK_EX)
    hosts = ",".join(f"host{rank}" for rank in range(size))
    command = ["mpirun", "--allow-run-as-root", "--bind-to", "none", "--host", hosts]
    command += ["sh", "-c", "echo $$; flock /run/job true; exit"]
    mpirun = subprocess.Popen(command, env=os.environ | transport, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
    ranks = []
    for placeholder in [int(mpirun.stdout.readline()) for _ in range(size)]:
        if not (rank := os.fork()):
            become_rank(placeholder, program, JOB / f"{name}.json")
        ranks.append(rank)
    codes = wait_for(ranks)
    fcntl.flock(lock, fcntl.LOCK_UN)
    mpirun.communicate()
    (JOB / f"{name}.codes").write_text(str(codes))


def wait_for(ranks):
    """Return the exit codes of these processes. Kill them if any child fails, because mpirun cannot."""
    codes = {}
    while running := set(ranks) - codes.keys():
        if any(codes.values()):
            for rank in running:
                os.kill(rank, signal.SIGKILL)
        child, status = os.wait()
        codes[child] = os.waitstatus_to_exitcode(status)
    return [codes[rank] for rank in ranks]


def record_imports():
    """Write the list of modules for `preload`. Call this outside the guest, after a run in the job's folder."""
    modules = [name for name in sys.modules if name.startswith(("hpcdist.", "numpy.random"))]
    Path("modules.txt").write_text("\n".join(modules))


def preload(name):
    """Import and return the module `name` without initializing MPI. Also import the modules of `record_imports`."""
    os.environ.update(SETTINGS)
    mpi4py.rc(initialize=False, finalize=True)
    gc.disable()
    programs = importlib.import_module(name)
    for module in (JOB / "modules.txt").read_text().split():
        importlib.import_module(module)
    gc.freeze()
    gc.enable()
    return programs


def run_training(*options):
    """Run `hpcdist train` in this process, which already has the imports."""
    from hpcdist.cli.main import main

    sys.modules["matplotlib"] = None  # its import is slow in the guest, and training only notes its absence
    try:
        main(["train", *map(str, options)])
    except SystemExit as end:
        if end.code:
            raise
