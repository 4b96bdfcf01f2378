"""Kill or stop the ranks of a running job from outside, with signals."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

import psutil

from hpcdist.mpi import supervisor
from hpcdist.mpi.launcher import RANK_VARIABLES

KILL, STOP = "kill", "stop"
SIGNALS = {KILL: signal.SIGKILL, STOP: signal.SIGSTOP}
POLL_INTERVAL = 0.01  # polling interval in seconds


class Injector(NamedTuple):
    """A planned fault: kill or stop `rank` (`how` is "kill" or "stop"), `after` seconds into the job.

    The time counts from when all ranks have started.
    """

    rank: int
    how: str
    after: float


def ranks_of(job: int) -> dict[int, psutil.Process]:
    """Map each rank number to its local process under the MPI launcher with PID `job`.

    A rank may run under a supervisor, a wrapper process that hides its death from the launcher. If only the supervisor
    exists, it is returned instead.
    """
    found: dict[int, psutil.Process] = {}
    supervisors: dict[int, psutil.Process] = {}
    for process in psutil.Process(job).children(recursive=True):
        with suppress(psutil.Error):  # the process has exited
            environment = process.environ()
            number = next((environment[name] for name in RANK_VARIABLES if name in environment), "")
            if number.isdecimal():
                kind = supervisors if supervisor.__file__ in process.cmdline() else found
                kind.setdefault(int(number), process)  # keep the rank itself, not its child processes
    return supervisors | found


def inject_faults(job: int, strikes: Iterable[Injector], ranks: int) -> None:
    """Wait until the launcher with PID `job` has started all ranks, then inject each fault at its scheduled time."""
    with suppress(psutil.NoSuchProcess):
        while len(ranks_of(job)) < ranks:
            time.sleep(POLL_INTERVAL)
        began = time.monotonic()
        for each in sorted(strikes, key=lambda each: each.after):
            while time.monotonic() < began + each.after and psutil.Process(job).children():
                time.sleep(POLL_INTERVAL)
            if each.rank in (found := ranks_of(job)):
                found[each.rank].send_signal(SIGNALS[each.how])
