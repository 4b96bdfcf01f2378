"""The environment variables that torchrun sets, for PyTorch scripts that an MPI launcher starts."""

from __future__ import annotations

import multiprocessing
import os
import random
import shutil
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress

from hpcdist.errors import LaunchError
from hpcdist.util.launcher_variables import RANK_IN_SHELL, from_launcher, rank_variable

HOW_TO_LAUNCH = (
    "Under an MPI launcher, hpcdist's backend needs one MPI rank per process. Start the script with `hpcdist run -n N "
    '-- python script.py`, or with mpirun or srun and init_method="mpi://"; or start it with torchrun alone.'
)
PORTS = range(20000, 32768)  # below Linux's ephemeral ports, which MPI may take before PyTorch opens its own
EXPORT_RANK = f"rank={RANK_IN_SHELL}; " + 'export RANK=$rank LOCAL_RANK=$rank; exec "$@"'


def for_one_machine(ranks: int) -> dict[str, str]:
    """Return the variables that all ranks of a job on this machine share."""
    size = str(ranks)
    return {"WORLD_SIZE": size, "LOCAL_WORLD_SIZE": size, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}


def free_port() -> int:
    """Return a TCP port that is unused on this machine."""
    for port in random.SystemRandom().sample(PORTS, 100):
        with suppress(OSError), socket.socket() as probe:
            probe.bind(("", port))
            break
    return port


def with_rank(command: Sequence[str]) -> list[str]:
    """Return `command` wrapped so that each rank on this machine gets its own RANK and LOCAL_RANK."""
    program, *arguments = command
    if program.startswith("-"):  # further options for mpirun, so the program's position is unknown
        return [*command]
    if os.sep not in program and not shutil.which(program) and shutil.which(program, path=os.curdir):
        program = os.path.join(os.curdir, program)  # mpirun would have searched there
    return [*shell(), "-c", EXPORT_RANK, "hpcdist run", program, *arguments]


def shell() -> list[str]:
    """Return the command of the shell that prepares a rank and then execs its program."""
    bash = shutil.which("bash")  # dash would drop exported shell functions, such as `module`
    return [bash, "--norc", "--posix"] if bash else ["/bin/sh"]


def refuse_torchrun() -> None:
    """Raise LaunchError if torchrun started this process among others, because MPI cannot connect such processes."""
    if "TORCHELASTIC_RUN_ID" in os.environ and os.environ.get("WORLD_SIZE") != "1":
        raise LaunchError('init_method="mpi://" needs an MPI launcher; under torchrun, leave init_method out')


def is_mpi_rank(world_size: int | None = None) -> bool:
    """Return whether this process is one of the ranks of an MPI job, and not merely started by one.

    Args:
        world_size: PyTorch's number of processes, if it is known.
    """
    if "TORCHELASTIC_RUN_ID" in os.environ or multiprocessing.parent_process():
        return False
    if launched := from_launcher(os.environ):
        return launched["WORLD_SIZE"] != "1" or world_size in (None, 1)  # Lightning starts the others from one rank
    mpi = sys.modules.get("mpi4py.MPI")
    is_running = mpi is not None and mpi.Is_initialized() and not mpi.Is_finalized()
    return bool(rank_variable(os.environ)) or (mpi is not None and is_running and mpi.COMM_WORLD.size == world_size)
