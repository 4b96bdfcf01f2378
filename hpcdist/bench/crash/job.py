"""The run that is killed: a small model, a checkpoint every few steps, in shards by several writers.

And who is killed: one rank, the rank that is writing a checkpoint, the whole job, or the launcher alone.
"""

from __future__ import annotations

import csv
import os
import random
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from hpcdist.checkpoint.layout import digest
from hpcdist.checkpoint.reader import Checkpoint, committed, inspect, read
from hpcdist.faults.injection.injector import ranks_of
from hpcdist.gradients.methods import METHODS
from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.optim.policy import POLICIES
from hpcdist.optim.precision import TYPES
from hpcdist.train.log import TIMES

HPCDIST = (sys.executable, "-m", "hpcdist")
TRAIN = ("train", "--epochs", "40", "--batch", "128", "--seed", "5", "--model", "mlp")
EVERY = 8  # steps between checkpoints
KEEP, ALL = 3, 10_000
PATIENCE = 600.0  # seconds, for a machine that is busy with other things

_RESUMED = re.compile(r"resumed from .* after (\d+) of \d+ steps")


def each_setting() -> Iterator[tuple[str, ...]]:
    """Flags that together show each optimizer, policy, precision and codec, with and without what may go with them.

    Last the shadow, which writes checkpoints by itself.
    """
    for number in range(max(map(len, (OPTIMIZERS, POLICIES, TYPES)))):
        optimizer, policy, precision = ([*names][number % len(names)] for names in (OPTIMIZERS, POLICIES, TYPES))
        split = ("--split",) if number % 2 else ()
        parts = ("--accumulate", "2") if number % 4 > 1 else ()
        yield ("--optimizer", optimizer, "--policy", policy, "--precision", precision, *split, *parts)
    for number, codec in enumerate(METHODS):
        optimizer, precision = ([*names][number % len(names)] for names in (OPTIMIZERS, TYPES))
        yield ("--codec", codec, "--optimizer", optimizer, "--precision", precision)
    yield ("--shadow",)


class JobError(RuntimeError):
    """A run failed that nobody had killed."""


@dataclass(frozen=True)
class Job:
    """How training runs are started.

    Args:
        ranks: How many.
        writers: How many of them write a shard each.
        folder: For caches and what launchers leave behind.
        settings: Flags of `hpcdist train` beside the usual ones.
    """

    ranks: int
    writers: int
    folder: Path
    settings: tuple[str, ...] = ()

    def start(self, out: Path, keep: int = KEEP) -> subprocess.Popen[bytes]:
        """Start, or resume, a run in the directory `out`; what it says is appended to output.txt there."""
        options = ["--checkpoint-every", str(EVERY), "--checkpoint-writers", str(self.writers), "--keep", str(keep)]
        train = [*HPCDIST, *TRAIN, *self.settings, *options, "--out", str(out), "--resume", "auto"]
        own = {
            "XDG_CACHE_HOME": str(self.folder),
            "TMPDIR": str(self.folder),
            "OMP_NUM_THREADS": "1",
            "PYTHONUNBUFFERED": "1",  # what a start has said must be there when it is killed
        }
        out.mkdir(exist_ok=True)
        with open(out / "output.txt", "ab") as output:
            return subprocess.Popen(
                [*HPCDIST, "run", "-n", str(self.ranks), "--", *train],
                env={**os.environ, **own},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def finish(self, out: Path, keep: int = KEEP) -> None:
        """Start, or resume, a run, and wait until it is complete.

        Raises:
            JobError: it failed, or did not end.
        """
        process = self.start(out, keep)
        try:
            code = process.wait(PATIENCE)
        except subprocess.TimeoutExpired:
            raise JobError(f"a run has not ended after {PATIENCE:g} s:\n{said(out)}") from None
        finally:
            process.terminate()  # it ends its ranks; if it has ended, nothing happens
        if code or not (out / "summary.json").exists():
            raise JobError(f"a run ended with {code}:\n{said(out)}")


def said(out: Path) -> str:
    """What all starts of a run have said."""
    path = out / "output.txt"
    return path.read_text(errors="replace") if path.exists() else ""


def resumed_from(text: str) -> int | None:
    """The step from which a start that said `text` went on, None if it did not say."""
    found = _RESUMED.findall(text)
    return int(found[-1]) if found else None


def log(out: Path) -> list[dict[str, str]]:
    """Whole rows of the log, without the columns that differ from run to run."""
    path = out / "log.csv"
    text = path.read_text() if path.exists() else ""
    rows = list(csv.DictReader(text[: text.rfind("\n") + 1].splitlines()))
    return [{name: value for name, value in row.items() if name not in TIMES} for row in rows]


def digests(checkpoint: Checkpoint) -> dict[str, str]:
    """Digest of each array of a checkpoint, which is read and checked.

    Raises:
        DamagedCheckpoint: it is not whole.
    """
    return {name: digest(values) for name, values in read(checkpoint).items()}


@dataclass(frozen=True)
class Reference:
    """What a run that nobody killed leaves: its log, and the digests of each of its checkpoints by step."""

    log: list[dict[str, str]]
    digests: dict[int, dict[str, str]]

    @property
    def steps(self) -> int:
        """Of the whole run."""
        return len(self.log)

    @classmethod
    def of(cls, job: Job, out: Path) -> Reference:
        """Make the run."""
        job.finish(out, keep=ALL)
        found = [inspect(path) for path in committed(out / "checkpoints")]
        return cls(log(out), {checkpoint.step: digests(checkpoint) for checkpoint in found})


RANK, WRITER, JOB, LAUNCHER = "one rank", "the writer", "the whole job", "the launcher"
VICTIMS = (RANK, WRITER, JOB, LAUNCHER)


def ranks(launcher: psutil.Process) -> list[psutil.Process]:
    """The ranks among what a launcher has started."""
    return [*ranks_of(launcher.pid).values()]


def writing(processes: list[psutil.Process], directory: Path) -> psutil.Process | None:
    """The first process that has a file of a draft in a checkpoint directory open, if any has."""
    within = re.compile(re.escape(str(directory.resolve())) + r"/step-\d+\.tmp-[^/]*/.+")
    return next((process for process in processes if _has_open(process.pid, within)), None)


def _has_open(process: int, within: re.Pattern[str]) -> bool:
    try:
        files = os.listdir(f"/proc/{process}/fd")
    except OSError:  # it has ended
        return False
    return any(within.fullmatch(_target(f"/proc/{process}/fd/{file}")) for file in files)


def _target(path: str) -> str:
    try:
        return os.readlink(path)
    except OSError:  # it has been closed meanwhile
        return ""


def kill(
    victim: str,
    launcher: psutil.Process,
    members: list[psutil.Process],
    writer: psutil.Process | None,
    chance: random.Random,
) -> None:
    """Send SIGKILL.

    Args:
        victim: One of VICTIMS.
        launcher: Of the job.
        members: Its ranks.
        writer: The one that is writing, for WRITER.
        chance: Chooses one of several.
    """
    targets = {
        RANK: lambda: [chance.choice(members)],
        WRITER: lambda: [writer] if writer else [],
        JOB: lambda: [launcher, *members],
        LAUNCHER: lambda: [launcher],
    }
    for target in targets[victim]():
        with suppress(psutil.NoSuchProcess):  # died of the one before
            target.send_signal(signal.SIGKILL)
