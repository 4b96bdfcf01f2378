"""Kill or stop the ranks of a running job from outside, with signals."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

import psutil

from hpcdist.launch.processes import ranks_of

KILL, STOP = "kill", "stop"
SIGNALS = {KILL: signal.SIGKILL, STOP: signal.SIGSTOP}
START_TIMEOUT = 120.0  # seconds
POLL_INTERVAL = 0.01  # polling interval in seconds


class Injector(NamedTuple):
    """A planned fault: kill or stop `rank` (`how` is "kill" or "stop"), `after` seconds into the job.

    The time counts from when all ranks have started.
    """

    rank: int
    how: str
    after: float


def inject_faults(job: int, strikes: Iterable[Injector], ranks: int) -> None:
    """Wait until the launcher with PID `job` has started all ranks, then inject each fault at its scheduled time.

    Raises:
        TimeoutError: If the launcher neither starts all ranks nor exits within `START_TIMEOUT`.
    """
    end = time.monotonic() + START_TIMEOUT
    with suppress(psutil.NoSuchProcess):
        while len(ranks_of(job)) < ranks:
            if psutil.Process(job).status() == psutil.STATUS_ZOMBIE:
                return
            if time.monotonic() > end:
                raise TimeoutError(f"the {ranks} ranks were not all running within {START_TIMEOUT:g} s")
            time.sleep(POLL_INTERVAL)
        began = time.monotonic()
        for each in sorted(strikes, key=lambda each: each.after):
            while time.monotonic() < began + each.after and psutil.Process(job).children():
                time.sleep(POLL_INTERVAL)
            if each.rank in (found := ranks_of(job)):
                found[each.rank].send_signal(SIGNALS[each.how])
