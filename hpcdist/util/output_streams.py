"""Find out where this process's output ends, which may be beyond a launcher's pipes."""

from __future__ import annotations

import os
import select
import sys
from contextlib import suppress
from functools import cache

from hpcdist.util.launcher_variables import RANK_VARIABLES

TERMINAL = "HPCDIST_TERMINAL"  # "1" if a launcher passes the ranks' stderr on to a terminal
LAUNCHER_NAMES = ("prterun", "orterun", "mpirun", "mpiexec", "mpiexec.hydra")


def is_watched() -> bool:
    """Return whether this process's stderr ends at a terminal, directly or through a launcher."""
    if sys.stderr is None or sys.stderr.isatty():
        return sys.stderr is not None
    if TERMINAL in os.environ:
        return os.environ[TERMINAL] == "1"
    if launcher := _launcher():
        with suppress(OSError):
            return os.readlink(f"/proc/{launcher}/fd/2").startswith(("/dev/pts/", "/dev/tty"))
    return "SLURM_STEP_ID" in os.environ and os.environ.get("ENVIRONMENT") != "BATCH"  # which sbatch sets


def is_output_lost() -> bool:
    """Return whether the reader of the output has ended, as `tee` does at Ctrl-C. A write may then end the job."""
    return any(_is_broken_pipe(f"/proc/{pid}/fd/{stream}") for pid in {"self", _launcher()} - {""} for stream in (1, 2))


@cache
def _launcher() -> str:
    """Return the process ID of this rank's mpirun if that runs on this node, or else ""."""
    if not any(name in os.environ for name in RANK_VARIABLES):
        return ""
    import psutil

    with suppress(psutil.Error):
        for parent in psutil.Process().parents():
            if parent.name() in LAUNCHER_NAMES:
                return str(parent.pid)
    return ""


def _is_broken_pipe(link: str) -> bool:
    with suppress(OSError):
        if os.readlink(link).startswith("pipe:"):
            with open(os.open(link, os.O_WRONLY | os.O_NONBLOCK), "wb", buffering=0) as pipe:
                poller = select.poll()
                poller.register(pipe, select.POLLERR)
                return bool(poller.poll(0))
    return False
