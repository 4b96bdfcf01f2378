"""The training job of the crash test, and functions that find and kill its processes.

The job trains a small model and writes a sharded checkpoint every few steps. A trial kills one random rank, the rank
that is writing a checkpoint, the whole job, or only the launcher.
"""

from __future__ import annotations

import csv
import random
import re
import signal
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from hpcdist.checkpoint.layout import digest
from hpcdist.checkpoint.reader import Checkpoint, committed, inspect, read
from hpcdist.faults.injection.injector import ranks_of
from hpcdist.tools.bench.harness.processes import HPCDIST, Process
from hpcdist.train.output.log import TIMES

TRAIN = ("train", "--epochs", "40", "--batch", "128", "--seed", "5", "--model", "mlp")
EVERY = 8  # steps between checkpoints
KEEP, ALL = 3, 10_000
PATIENCE = 600.0  # timeout in seconds, generous enough for a loaded machine

_RESUMED = re.compile(r"resumed from .* after (\d+) of \d+ steps")


class JobError(RuntimeError):
    """The crash test's training job failed or hung on its own, not because of a deliberate kill."""


@dataclass(frozen=True)
class Job:
    """Launch settings of the training job that the crash test kills.

    Args:
        ranks: Number of ranks.
        writers: Number of ranks that write a checkpoint shard.
        folder: Directory for caches and the launcher's temporary files.
        settings: Additional flags for `hpcdist train`.
    """

    ranks: int
    writers: int
    folder: Path
    settings: tuple[str, ...] = ()

    def start(self, out: Path, keep: int = KEEP, every: int = EVERY) -> subprocess.Popen[bytes]:
        """Start or resume a training run in the directory `out`, appending its output to `out/output.txt`."""
        options = ["--checkpoint-every", str(every), "--checkpoint-writers", str(self.writers), "--keep", str(keep)]
        train = [*HPCDIST, *TRAIN, *self.settings, *options, "--out", str(out), "--resume", "auto"]
        own = {
            "XDG_CACHE_HOME": str(self.folder),
            "TMPDIR": str(self.folder),
            "OMP_NUM_THREADS": "1",
            "PYTHONUNBUFFERED": "1",  # output must reach the file before the job is killed
        }
        out.mkdir(exist_ok=True)
        with open(out / "output.txt", "ab") as output:
            return Process([*HPCDIST, "run", "-n", str(self.ranks), "--", *train], own).start(output)

    def finish(self, out: Path, keep: int = KEEP, every: int = EVERY) -> None:
        """Start or resume a training run in the directory `out`, and wait for it to complete.

        Raises:
            JobError: The run failed or timed out.
        """
        process = self.start(out, keep, every)
        try:
            code = process.wait(PATIENCE)
        except subprocess.TimeoutExpired:
            raise JobError(f"the training run timed out after {PATIENCE:g} s:\n{read_output(out)}") from None
        finally:
            process.terminate()  # the launcher stops its ranks; a no-op if it has already exited
        if code or not (out / "summary.json").exists():
            raise JobError(f"the training run did not complete; exit code {code}:\n{read_output(out)}")


def read_output(out: Path) -> str:
    """Return everything that the training run in the directory `out` has printed, across all its restarts."""
    path = out / "output.txt"
    return path.read_text(errors="replace") if path.exists() else ""


def resumed_from(text: str) -> int | None:
    """Return the step that a training run resumed from, according to its output `text`, or None if it names none."""
    found = _RESUMED.findall(text)
    return int(found[-1]) if found else None


def log(out: Path) -> list[dict[str, str]]:
    """Return the rows of the training log in directory `out`, without timing columns or a half-written last line."""
    path = out / "log.csv"
    text = path.read_text() if path.exists() else ""
    rows = list(csv.DictReader(text[: text.rfind("\n") + 1].splitlines()))
    return [{name: value for name, value in row.items() if name not in TIMES} for row in rows]


def logged_steps(out: Path) -> int:
    """Count the steps in the training log in directory `out` without parsing it."""
    try:
        return max(0, (out / "log.csv").read_bytes().count(b"\n") - 1)
    except FileNotFoundError:
        return 0


def digests(checkpoint: Checkpoint) -> dict[str, str]:
    """Read and verify a checkpoint, and return a hash of each array for comparison with other runs.

    Raises:
        DamagedCheckpoint: The checkpoint is incomplete or corrupt.
    """
    return {name: digest(values) for name, values in read(checkpoint).items()}


@dataclass(frozen=True)
class Reference:
    """Expected results for the crash test: the log and per-step checkpoint hashes of an uninterrupted training run."""

    log: list[dict[str, str]]
    digests: dict[int, dict[str, str]]
    every: int = 1  # steps between its checkpoints

    @property
    def steps(self) -> int:
        """Total number of training steps in the uninterrupted run."""
        return len(self.log)

    @classmethod
    def of(cls, job: Job, out: Path) -> Reference:
        """Train without interruption in the directory `out`, and collect the log and the checkpoints' hashes.

        Every step is saved, because ranks that lose their launcher write a checkpoint of whichever step they are at.
        With a codec, the bits of a run depend on its checkpoint interval, so the reference has that of the killed runs.
        """
        every = EVERY if "--codec" in job.settings else 1
        job.finish(out, keep=ALL, every=every)
        found = [inspect(path) for path in committed(out / "checkpoints")]
        return cls(log(out), {checkpoint.step: digests(checkpoint) for checkpoint in found}, every)

    def agrees_with(self, checkpoint: Checkpoint) -> bool:
        """Read and verify a checkpoint, and return whether it has the bits of the uninterrupted run.

        A checkpoint between two of the reference has no counterpart. Only the steps that resume from it are compared.

        Raises:
            DamagedCheckpoint: The checkpoint is incomplete or corrupt.
        """
        found = digests(checkpoint)
        if checkpoint.step % self.every and checkpoint.step < self.steps:
            return True
        return found == self.digests.get(checkpoint.step)


RANK, WRITER, JOB, LAUNCHER = "one rank", "the writer", "the whole job", "the launcher"
VICTIMS = (RANK, WRITER, JOB, LAUNCHER)


def ranks(launcher: psutil.Process) -> list[psutil.Process]:
    """Return the MPI rank processes started by `launcher`."""
    return [*ranks_of(launcher.pid).values()]


def writing(processes: list[psutil.Process], directory: Path) -> psutil.Process | None:
    """Return the first of `processes` that is writing a checkpoint in `directory`, based on open files, or None."""
    within = re.compile(re.escape(str(directory.resolve())) + r"/step-\d+\.tmp-[^/]*/.+")
    return next((process for process in processes if _has_open(process, within)), None)


def _has_open(process: psutil.Process, within: re.Pattern[str]) -> bool:
    try:
        return any(within.fullmatch(file.path) for file in process.open_files())
    except psutil.Error:  # the process has exited
        return False


def kill(
    victim: str,
    launcher: psutil.Process,
    members: list[psutil.Process],
    writer: psutil.Process | None,
    chance: random.Random,
) -> None:
    """Send SIGKILL to a random rank, the checkpoint writer, the MPI launcher or the whole job, as `victim` selects.

    Args:
        victim: One of `VICTIMS`.
        launcher: Launcher process of the job.
        members: Rank processes of the job.
        writer: Process that is writing a checkpoint; used if `victim` is `WRITER`.
        chance: Random generator that picks the rank if `victim` is `RANK`.
    """
    targets = {
        RANK: lambda: [chance.choice(members)],
        WRITER: lambda: [writer] if writer else [],
        JOB: lambda: [launcher, *members],
        LAUNCHER: lambda: [launcher],
    }
    for target in targets[victim]():
        with suppress(psutil.NoSuchProcess):  # it may have exited after the previous kill
            target.send_signal(signal.SIGKILL)
