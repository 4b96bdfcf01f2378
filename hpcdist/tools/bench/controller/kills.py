"""Failover benchmark of the controller: kill islands (MPI jobs that provide its hosts) at random moments.

The calling process is the client, and one island stays up throughout. A program alternates between that island and the
one to be killed, while a second client computes on the surviving island only. Running this module as a program starts
an island.
"""

from __future__ import annotations

import random
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from threading import Timer
from typing import Any

import numpy as np
import psutil
from mpi4py import MPI

from hpcdist import controller
from hpcdist.controller.client import Client
from hpcdist.controller.start import attach
from hpcdist.faults.injection.command import launch_command
from hpcdist.tools.bench.controller.functions import add, add_all
from hpcdist.tools.bench.controller.tables import CHANGES, ControllerResult, Part
from hpcdist.tools.bench.harness.processes import Process, temporary_folder
from hpcdist.tools.bench.harness.sampling import timed
from hpcdist.util.sampling import Spread

HOSTS, SOON = 2, 0.05  # hosts per island; maximum seconds until the kill
ATTACH, LOWER = "start a job, until it is attached", "trace, lower and first run of a program"
FAIL_OVER, DRAIN = "kill, until the program is lowered anew and has ended", "drain, until the next run has ended"


class Trials:
    """Trials that time the controller's recovery when an island (an MPI job that provides hosts) is removed.

    An island is either killed or drained, that is, detached in an orderly way.

    Args:
        part: Report section that receives the results.
        start: Function that launches a new island and returns its launcher process.
    """

    def __init__(self, part: Part, start: Callable[[], subprocess.Popen]) -> None:
        self._part, self._start = part, start
        self._seconds: dict[str, list[float]] = defaultdict(list)

    def run(self, kills: int, client: Client) -> None:
        """Kill `kills` islands (attached MPI jobs) one by one, then detach a tenth as many in an orderly way.

        The median and maximum times of attachment and recovery are added to the report.
        """
        for seed in range(kills + -(-kills // 10)):
            with client.new_client() as own, client.new_client() as other:
                self._try(own, other, seed, dies=seed < kills)
        for what, seconds in self._seconds.items():
            line, times = f"{what}, {len(seconds)} times", 1e3 * np.array(seconds)
            self._part.rows.append(ControllerResult(CHANGES, line, "median", Spread.of(times)))
            self._part.rows.append(ControllerResult(CHANGES, line, "longest", Spread.of([times.max()])))

    def _attached(self, client: Client) -> list[psutil.Process]:
        """Launch an island (an MPI job of hosts), wait until it has joined the controller, and return its processes."""
        began, job = time.perf_counter(), self._start()
        while len(client.islands()) < 2:
            if job.poll() is not None:
                raise ChildProcessError(f"an island exited with code {job.returncode} before it attached")
            time.sleep(0.005)
        self._seconds[ATTACH].append(time.perf_counter() - began)
        return psutil.Process(job.pid).children(recursive=True)

    def _try(self, client: Client, other: Client, seed: int, dies: bool) -> None:
        draw, processes, failed_at = random.Random(seed), self._attached(client), list[float]()
        island = client.islands()[1].number
        lasting, doomed = client.allocate(HOSTS, 0), client.allocate(HOSTS, island)
        first = np.arange(draw.choice([3.0, 1e3, 1e5]))
        x, y, steps = client.replicate(first, lasting), other.scatter(first, lasting), 0

        @client.program
        def step(x: Any) -> Any:
            return add_all.on(lasting)(add_all.on(doomed)(add.on(lasting)(x), HOSTS), HOSTS)

        def kill_island() -> None:
            failed_at.append(time.perf_counter())
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.kill()

        if dies:
            Timer(draw.uniform(0, SOON), kill_island).start()
        else:
            self._seconds[LOWER].append(timed(lambda: step(x).wait()))
            failed_at.append(time.perf_counter())
            client.drain(island)
        while True:
            gone = len(client.islands()) < 2
            for _ in range(1 if gone else draw.randint(1, 8)):
                x, y, steps = step(x), add.on(lasting)(y), steps + 1
            if not (np.array_equal(x, first + 3 * steps) and np.array_equal(y, first + steps)):
                self._part.wrong.append(f"seed {seed}: incorrect results after {steps} steps")
            if gone:
                break
        self._seconds[FAIL_OVER if dies else DRAIN].append(time.perf_counter() - failed_at[0])


def kill_islands(part: Part, kills: int) -> None:
    """Measure controller failover by killing `kills` islands (MPI jobs that provide hosts) one after another.

    The controller runs in this process. The results are added to the report section `part`.
    """
    with temporary_folder() as folder, ExitStack() as jobs:
        file = folder / "controller.json"
        argv, where = launch_command(HOSTS, [sys.executable, "-m", __name__, str(file)])

        def start() -> subprocess.Popen:
            return jobs.enter_context(Process(argv, where).running())

        start()
        controller.run(partial(Trials(part, start).run, kills), comm=MPI.COMM_SELF, file=file)


if __name__ == "__main__":
    attach(Path(sys.argv[1]), MPI.COMM_WORLD)
