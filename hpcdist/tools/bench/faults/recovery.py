"""Measure the time that a job loses to a killed rank, for each way of recovering.

Every job appends a line to `log.csv` for each step, so its progress can be followed from outside, across restarts.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from subprocess import Popen

from hpcdist.launch.processes import ranks_of
from hpcdist.tools.bench.crash.job import logged_steps
from hpcdist.tools.bench.harness.processes import HPCDIST, Process, ProcessError, output_tail, temporary_folder

INTERVAL = 50  # steps between checkpoints
KILL_AT = INTERVAL + INTERVAL // 2  # a failure undoes half an interval on average
TIMED = 20  # the steps before the kill that give the usual time of a step
AFTER = 2  # the steps to wait for after the kill; the first may have been complete already
VICTIM = 2
TIMEOUT = 120.0  # seconds
TRAIN = (
    *(*HPCDIST, "train", "--data", "teacher", "--model", "convnet", "--batch", "24", "--steps", "100000"),
    *("--eval-every", "100000", "--checkpoint-every", str(INTERVAL), "--out", ".", "--resume", "auto"),
)
RELAUNCH = "a new launch, from the checkpoint"
# The arguments of `hpcdist run` for each way of recovering.
WAYS: dict[str, Sequence[str]] = {
    RELAUNCH: ("-n", "3", "--", *TRAIN),
    "--restarts, from the checkpoint": ("-n", "3", "--restarts", "1", "--", *TRAIN),
    "--restarts, from a copy in memory": ("-n", "3", "--restarts", "1", "--", *TRAIN, "--partner-every", "10"),
    "--survive": ("-n", "3", "--survive", "--", *TRAIN),
    "--survive, with a spare": ("-n", "4", "--survive", "--", *TRAIN, "--spares", "1"),
    "--survive, with --preset server": ("-n", "4", "--survive", "--", *TRAIN, "--preset", "server"),
    "replicated all-reduce": ("-n", "6", "--survive", "--", sys.executable, "-m", f"{__package__}.replicated"),
}


def seconds_lost(way: str) -> float:
    """Kill a rank of a job, and return by how many seconds that delays the job's next steps.

    Raises:
        ProcessError: The job ended or stalled.
    """
    with temporary_folder() as folder, ExitStack() as stack:
        output = stack.enter_context((folder / "output").open("w"))
        arguments = [*WAYS[way], *(["--partner-dir", str(folder)] if "--partner-every" in WAYS[way] else [])]
        launch = Process([*HPCDIST, "run", *arguments], folder=folder)
        job = stack.enter_context(launch.running(output))
        began = _reaches(job, folder, KILL_AT - TIMED)
        victim = ranks_of(job.pid)[VICTIM]
        step_seconds = (_reaches(job, folder, KILL_AT) - began) / TIMED
        victim.kill()
        killed = time.monotonic()
        goal = logged_steps(folder) + AFTER
        if way == RELAUNCH:
            job.wait(TIMEOUT)
            job = stack.enter_context(launch.running(output))
        return max(0.0, _reaches(job, folder, goal) - killed - AFTER * step_seconds)


def _reaches(job: Popen[bytes], folder: Path, step: int) -> float:
    """Wait until the job has logged `step` steps, and return the time."""
    deadline = time.monotonic() + TIMEOUT
    while logged_steps(folder) < step:
        if job.poll() is not None or time.monotonic() > deadline:
            raise ProcessError(f"the job did not reach step {step}: {output_tail((folder / 'output').read_text())}")
        time.sleep(0.002)
    return time.monotonic()
