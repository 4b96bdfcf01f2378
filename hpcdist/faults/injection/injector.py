"""Ranks of a running job are killed, or stopped, from outside."""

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
LOOK = 0.01  # seconds


class Injector(NamedTuple):
    """What happens to which rank, and how many seconds after all of them are there."""

    rank: int
    how: str
    after: float


def ranks_of(job: int) -> dict[int, psutil.Process]:
    """The ranks that a launcher has started on this machine, by their numbers; where one is not there, its stand-in."""
    found: dict[int, psutil.Process] = {}
    standing_in: dict[int, psutil.Process] = {}
    for process in psutil.Process(job).children(recursive=True):
        with suppress(psutil.Error):  # it has ended
            environment = process.environ()
            number = next((environment[name] for name in RANK_VARIABLES if name in environment), "")
            if number.isdecimal():
                kind = standing_in if supervisor.__file__ in process.cmdline() else found
                kind.setdefault(int(number), process)  # and not a child of its own
    return standing_in | found


def strike(job: int, strikes: Iterable[Injector], ranks: int) -> None:
    """Wait until a job has all its ranks, and let things happen to them, as long as they run."""
    with suppress(psutil.NoSuchProcess):
        while len(ranks_of(job)) < ranks:
            time.sleep(LOOK)
        began = time.monotonic()
        for each in sorted(strikes, key=lambda each: each.after):
            while time.monotonic() < began + each.after and psutil.Process(job).children():
                time.sleep(LOOK)
            if each.rank in (found := ranks_of(job)):
                found[each.rank].send_signal(SIGNALS[each.how])
