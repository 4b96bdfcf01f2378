"""`hpcdist bench faults`: the time that a training loses to a killed rank, for each way of recovering."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from subprocess import Popen

from hpcdist.launch.processes import ranks_of
from hpcdist.sweep.timing import whole_jobs
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.jobs import rows_of
from hpcdist.tools.bench.harness.processes import HPCDIST, Process, ProcessError, output_tail, temporary_folder
from hpcdist.tools.bench.harness.report import Report, Row, benchmark, milliseconds
from hpcdist.train.output import log

INTERVAL = 50  # steps between checkpoints
KILL_AT = INTERVAL + INTERVAL // 2  # a failure undoes half an interval on average
TIMED = 20  # the steps before the kill that give the usual time of a step
AFTER = 2  # the steps to wait for after the kill; the first may have been complete already
VICTIM = 2
TIMEOUT = 120.0  # seconds
METHOD = f"""Three ranks of this machine train the built-in `convnet`, and save a checkpoint every {INTERVAL} steps. The
benchmark watches the run's log grow, and kills rank {VICTIM} after step {KILL_AT}. The **time lost** runs from the kill
until {AFTER} new steps are logged, less the usual time of those. It includes repeated steps. The log must then have
each step once, with a finite loss. A server's log may leave steps out, because its merges are not steps.

- **relaunch** starts the job again as soon as it has ended, without any queue. It resumes from the checkpoint.
- **restarts** is `hpcdist run --restarts 1`, which also resumes from the checkpoint.
- **survive** is `hpcdist run --survive`. **spare** adds a rank for `--spares 1`, and **server** one for
  `--preset server`.

The ways alternate in rounds. A figure is the median, with the 10th to 90th percentile in parentheses."""

TRAIN = (
    *(*HPCDIST, "train", "--data", "teacher", "--model", "convnet", "--batch", "24", "--steps", "100000"),
    *("--eval-every", "100000", "--checkpoint-every", str(INTERVAL), "--out", ".", "--resume", "auto"),
)
RELAUNCH = "relaunch"
WAYS = {  # the arguments of `hpcdist run`
    RELAUNCH: ("-n", "3", "--", *TRAIN),
    "restarts": ("-n", "3", "--restarts", "1", "--", *TRAIN),
    "survive": ("-n", "3", "--survive", "--", *TRAIN),
    "spare": ("-n", "4", "--survive", "--", *TRAIN, "--spares", "1"),
    "server": ("-n", "4", "--survive", "--", *TRAIN, "--preset", "server"),
}


def rows(ways: Sequence[str], rounds: int) -> Iterator[Row]:
    """Yield a description of the machine, and a row for each way of recovering."""
    yield from rows_of(_no_rows, 1)
    for way, jobs in whole_jobs({way: partial(seconds_lost, way) for way in ways}, rounds).items():
        yield {"recovery": way, "time lost": milliseconds([lost for _, lost in jobs])}


def _no_rows(comm: object) -> Iterable[Row]:
    return ()


def seconds_lost(way: str) -> float:
    """Kill a rank of a job, and return by how many seconds that delays the job's next steps.

    Raises:
        ProcessError: If the job ends or stalls, or its log is wrong.
    """
    with temporary_folder() as folder, ExitStack() as stack:
        output = stack.enter_context((folder / "output").open("w"))
        launch = Process([*HPCDIST, "run", *WAYS[way]], folder=folder)
        job = stack.enter_context(launch.running(output))
        began = _time_of_step(job, folder, KILL_AT - TIMED)
        victim = ranks_of(job.pid)[VICTIM]
        step_seconds = (_time_of_step(job, folder, KILL_AT) - began) / TIMED
        victim.kill()
        killed = time.monotonic()
        goal = _logged_steps(folder) + AFTER
        if way == RELAUNCH:
            job.wait(TIMEOUT)
            job = stack.enter_context(launch.running(output))
        recovered = _time_of_step(job, folder, goal)
        check_log(log.read(folder / "log.csv"), may_skip="--preset" in WAYS[way])
    return max(0.0, recovered - killed - AFTER * step_seconds)


def check_log(steps: Sequence[log.Row], may_skip: bool = False) -> None:
    """Raise `ProcessError` unless the log has each step once, or with `may_skip` at most once, with a finite loss."""
    previous = 0
    for number, row in enumerate(steps, 1):
        is_next = row.step > previous if may_skip else row.step == number
        if not (is_next and math.isfinite(row.loss)):
            raise ProcessError(f"after the recovery, row {number} of the log has step {row.step} and loss {row.loss}")
        previous = row.step


def _logged_steps(folder: Path) -> int:
    """Count the rows of the log. Parsing them at each poll would take a core from the job."""
    try:
        return max(0, (folder / "log.csv").read_bytes().count(b"\n") - 1)
    except FileNotFoundError:
        return 0


def _time_of_step(job: Popen[bytes], folder: Path, step: int) -> float:
    """Wait until the job has logged `step` steps, and return the time."""
    deadline = time.monotonic() + TIMEOUT
    while _logged_steps(folder) < step:
        if job.poll() is not None or time.monotonic() > deadline:
            raise ProcessError(f"the job did not reach step {step}: {output_tail((folder / 'output').read_text())}")
        time.sleep(0.002)
    return time.monotonic()


@benchmark("faults", "faults", "Recovering from a killed rank", METHOD)
@options.only(WAYS, "Comma-separated ways of recovering.")
@options.rounds(3, "Number of kills for each way of recovering.")
def command(report: Report, only: Sequence[str], rounds: int) -> None:
    """Measure the time that a training loses to a killed rank, for each way of recovering."""
    report.add("3 ranks", rows(only, rounds))
