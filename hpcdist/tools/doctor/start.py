"""MPI initialization for `hpcdist doctor`.

Likely problems are printed before MPI_Init is called, because a failed MPI_Init kills the process.
"""

from __future__ import annotations

import faulthandler
import os
import sys
import warnings
from collections.abc import Mapping
from typing import TYPE_CHECKING

import click

from hpcdist.errors import LaunchError
from hpcdist.launch.launcher import KIND, maker
from hpcdist.tools.doctor.finding import WARN, Finding
from hpcdist.util.launcher_variables import has_only_pmix, started, world_rank

if TYPE_CHECKING:
    from mpi4py import MPI

SRUN = {"pmix": "srun --mpi=pmix", "hydra": "srun --mpi=pmi2"}


def is_first(environment: Mapping[str, str]) -> bool:
    """Return whether this process reports, even if a mismatched launcher gave each process its own MPI world."""
    return world_rank(environment) == 0


def start(timeout: float) -> tuple[MPI.Intracomm, str | None]:
    """Initialize MPI, and return the world communicator and an error message (None if the launch was correct).

    If initialization takes longer than `timeout` seconds, the process prints its stack and exits.
    """
    import mpi4py

    mpi4py.rc.initialize, mpi4py.rc.finalize = False, True
    faulthandler.dump_traceback_later(timeout, exit=True)  # MPI_Init holds the GIL, so a Python thread cannot do this
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "suspicious MPI", RuntimeWarning)  # the doctor reports this itself
        from mpi4py import MPI
    found = launcher_mismatch_warning(os.environ, MPI.Get_library_version())
    if found and is_first(os.environ):
        click.echo(str(found), err=True)
        sys.stderr.flush()
    _initialize()
    from hpcdist.mpi.world import world

    try:
        return world(), None
    except LaunchError as error:
        return MPI.COMM_WORLD, str(error)
    finally:
        faulthandler.cancel_dump_traceback_later()


def _initialize() -> None:
    """Initialize MPI as importing `mpi4py.MPI` would. The thread level can decide which transport MPI selects."""
    from mpi4py import MPI, rc  # that import has copied the MPI4PY_RC_ variables into `rc`

    if MPI.Is_initialized():  # by MPI4PY_RC_INITIALIZE
        return
    if rc.threads in (False, "no"):
        MPI.Init()
    else:
        MPI.Init_thread(getattr(MPI, f"THREAD_{rc.thread_level}".upper(), MPI.THREAD_MULTIPLE))


def launcher_mismatch_warning(environment: Mapping[str, str], library: str) -> Finding | None:
    """Return a warning if an MPICH-based library was launched through PMIx, and None otherwise.

    Most builds of MPICH and its derivatives abort in MPI_Init under PMIx.
    """
    made = maker(library)
    if not has_only_pmix(environment) or KIND.get(made or "") != "hydra":
        return None
    found = started(environment)
    return Finding(
        WARN,
        "launcher",
        f"{found.launcher if found else 'a PMIx launcher'} started this process through PMIx, but mpi4py loads {made}",
        "if no further output follows, MPI aborted the processes during initialization (unsupported PMI version PMIx)",
        f"start {made} with {SRUN['hydra']}, or with its own mpirun",
    )
