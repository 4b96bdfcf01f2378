"""A controller service and its islands as processes on this machine."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from hpcdist import controller
from hpcdist.controller.attach import STOP, STOP_LIMIT, reach
from hpcdist.errors import LaunchError
from hpcdist.tools.bench.harness.processes import EXIT_TIMEOUT, HPCDIST, Process, terminate
from hpcdist.util.host.interfaces import INTERFACE
from hpcdist.util.listener import LIMIT

START_TIMEOUT = 120.0  # seconds


@contextmanager
def running(folder: Path, islands: Sequence[int], *options: str) -> Iterator[Path]:
    """Run a service during the `with` block, and yield its rendezvous file.

    Args:
        folder: Working directory of all processes.
        islands: The number of hosts of each island, which is an MPI job of its own.
        options: Options of `hpcdist controller start`.

    Raises:
        LaunchError: A process did not start, or did not exit normally when the service was stopped.
    """
    file = folder / "controller.json"
    commands = [(*HPCDIST, "controller", "start", *options)]
    commands += [(*HPCDIST, "run", "-n", str(hosts), "--", *HPCDIST, "controller", "attach") for hosts in islands]
    jobs = [Process(command, {INTERFACE: "lo"}, folder).start(stderr=None) for command in commands]
    try:
        controller.connect(file, islands=len(islands), timeout=START_TIMEOUT).close()
        yield file
        reach(file, STOP, 0.0, limit=STOP_LIMIT + LIMIT)
        with suppress(subprocess.TimeoutExpired):
            for job in jobs:
                job.wait(EXIT_TIMEOUT)
        if any(codes := [job.returncode != 0 for job in jobs]):
            raise LaunchError(f"`{' '.join(commands[codes.index(True)][2:])}` did not exit normally.")
    finally:
        terminate(jobs)
