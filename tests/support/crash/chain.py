"""Kill and resume a training run until it completes, and verify its checkpoints and log after every kill."""

from __future__ import annotations

import random
import shutil
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

import psutil

from hpcdist.checkpoint.reader import DamagedCheckpoint, committed, inspect
from support.crash import job
from support.crash.job import EVERY, KEEP, PATIENCE, Job, JobError, Reference, log, read_output, resumed_from

T = TypeVar("T")

START, STEP, DRAFT, COMMIT = "starting", "a step", "a draft", "a commit"  # events that trigger a kill
WEIGHTS = {START: 1, STEP: 3, DRAFT: 5, COMMIT: 2}
STARTING = 2.0  # maximum seconds from the job's start to the kill
SAVING = 0.04  # maximum seconds from the appearance of an uncommitted checkpoint to the kill
REMOVING = 0.002  # maximum seconds from a commit to the kill
FARTHEST = 5 * EVERY  # maximum number of steps between two kills
SOON = 20.0  # seconds within which ranks must exit after losing their launcher
POLL_INTERVAL = 0.0005  # polling interval in seconds
DRAFTS = "step-*.tmp-*"  # checkpoint directories that are being written or deleted


@dataclass(frozen=True)
class Choice:
    """The process that one crash trial kills, and the time of the kill.

    The trial waits for `steps` training steps, then for the `trigger` event (such as a checkpoint commit), and then for
    `delay` seconds. A kill during start-up waits only for the delay.
    """

    victim: str
    trigger: str
    steps: int
    delay: float

    @classmethod
    def of(cls, number: int, chance: random.Random) -> Choice:
        """Choose which process crash trial `number` kills, and when.

        The kinds of process take turns, and the timing is drawn from the random generator `chance`.
        """
        victim = job.VICTIMS[number % len(job.VICTIMS)]
        trigger = DRAFT if victim == job.WRITER else chance.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]
        most = {START: STARTING, STEP: 0.01, DRAFT: SAVING, COMMIT: REMOVING}[trigger]
        return cls(victim, trigger, chance.randrange(1, FARTHEST), chance.uniform(0, most))


class Missed(Exception):
    """The training run completed before the crash test could kill it."""


class Attempt:
    """One launch of the crash test's training job, from its start until it is killed."""

    def __init__(self, process: subprocess.Popen[bytes], out: Path, done: int, steps: int) -> None:
        self.process, self.out, self.done, self.steps = process, out, done, steps
        self.launcher = psutil.Process(process.pid)
        self.members: list[psutil.Process] = []

    def kill(self, choice: Choice, chance: random.Random) -> None:
        """Kill the process that `choice` selects at the moment it specifies, and wait for the MPI launcher to exit.

        Raises:
            Missed: The run completed before the kill.
            JobError: The run failed before the kill.
        """
        self._reach(choice)
        # Find the ranks first, because the kill must follow the trigger immediately.
        self.members = self._until(lambda: job.ranks(self.launcher))
        writer = self._moment(choice)
        job.kill(choice.victim, self.launcher, self.members, writer, chance)
        self.process.wait(PATIENCE)
        if self.process.returncode == 0:
            raise Missed

    def _reach(self, choice: Choice) -> None:
        """Wait until training has advanced by `choice.steps` steps or, for a kill during start-up, for its delay."""
        if choice.trigger == START:
            time.sleep(choice.delay)
        else:
            goal = min(self.done + choice.steps, self.steps - 1)
            self._until(lambda: job.logged_steps(self.out) >= goal)

    def _moment(self, choice: Choice) -> psutil.Process | None:
        """Wait for the event that triggers the kill, such as the start or the commit of a checkpoint.

        Returns the process that is writing a checkpoint if that process is the one to kill, and None otherwise.
        """
        directory = self.out / "checkpoints"
        if choice.victim == job.WRITER:
            return self._until(lambda: job.writing(self.members, directory))
        if choice.trigger == DRAFT:
            self._until(lambda: any(directory.glob(DRAFTS)))
        elif choice.trigger == COMMIT:
            before = set(committed(directory))
            self._until(lambda: set(committed(directory)) - before)
        if choice.trigger != START:
            time.sleep(choice.delay)
        return None

    def _until(self, poll: Callable[[], T]) -> T:
        """Call `poll` until it returns a true value, and return that value."""
        deadline = time.monotonic() + PATIENCE
        while not (found := poll()):
            if self.process.poll() == 0:
                raise Missed
            if self.process.returncode is not None or time.monotonic() > deadline:
                raise JobError(f"a run failed before it was killed:\n{read_output(self.out)}")
            time.sleep(POLL_INTERVAL)
        return found

    def stop(self) -> None:
        """Kill the whole training job if it is still running, for example after a hang or Ctrl-C."""
        if self.process.poll() is None:
            job.kill(job.JOB, self.launcher, job.ranks(self.launcher), None, random.Random())
            self.process.wait(PATIENCE)

    def ended(self) -> bool:
        """Return whether all ranks have exited."""
        return not any(map(psutil.Process.is_running, self.members))

    def wait_for_end(self) -> list[psutil.Process]:
        """Wait up to 20 s for the training job's ranks to exit. Kill and return any that are still running."""
        _, alive = psutil.wait_procs(self.members, timeout=SOON)
        for process in alive:
            process.kill()
        return alive


@dataclass
class Trial:
    """What one kill has left behind.

    Attributes:
        number: Together with the seed, it determines which process is killed, and when.
        victim: Process that was killed, one of `VICTIMS`.
        newest: Step of the newest committed checkpoint, or 0.
        orphans: Whether ranks were still running while the files were checked.
        wrong: A message for each checkpoint or log that is unreadable or differs from the reference run.
        resumed: Step that the next launch resumed from (0 for a fresh start), or None if that launch was killed before
            reporting it.
    """

    number: int
    victim: str
    newest: int
    orphans: bool = False
    wrong: list[str] = field(default_factory=list)
    resumed: int | None = None

    def problems(self) -> list[str]:
        """Return a message for each failed check of this trial."""
        found = [*self.wrong]
        # Orphaned ranks may have committed a newer checkpoint in the meantime.
        if self.resumed is not None and (self.resumed < self.newest if self.orphans else self.resumed != self.newest):
            found.append(f"resumed from step {self.resumed}, but the newest was step {self.newest}")
        return [f"trial {self.number}, {self.victim}: {what}" for what in found]


@dataclass
class Outcome:
    """The trials of a crash test, its other failed checks, and the number of runs that completed correctly."""

    trials: list[Trial] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)
    complete: int = 0

    def problems(self) -> list[str]:
        """Return a message for each failed check."""
        return [*self.wrong, *(problem for trial in self.trials for problem in trial.problems())]


def examine(number: int, choice: Choice, attempt: Attempt, reference: Reference) -> Trial:
    """Compare the log and checkpoints of a killed training run with those of an uninterrupted run (`reference`)."""
    orphans = not attempt.ended()
    rows, paths = log(attempt.out), committed(attempt.out / "checkpoints")
    newest = max((int(path.name.removeprefix("step-")) for path in paths), default=0)
    trial = Trial(number, choice.victim, newest, orphans)
    if rows != reference.log[: len(rows)]:
        trial.wrong.append("the log differs from the reference run")
    for path in paths:
        try:
            if not reference.agrees_with(inspect(path)):
                trial.wrong.append(f"{path.name} differs from the reference run")
        except (DamagedCheckpoint, FileNotFoundError) as error:
            if path.exists() or not orphans:  # an orphaned rank may have just pruned an old checkpoint
                trial.wrong.append(f"unreadable: {error}")
    return trial


class Chain:
    """One training run in the directory `out`, which is killed and resumed until it completes.

    The result of each kill is appended to `outcome`.
    """

    def __init__(self, job: Job, reference: Reference, out: Path, outcome: Outcome) -> None:
        self.job, self.reference, self.out, self.outcome = job, reference, out, outcome
        self._orphans: list[Attempt] = []

    def run(self, numbers: range, seed: int) -> None:
        """Kill and resume the training run once per trial number in `numbers`, then let it finish and verify it.

        The remaining trials are left out once the training run is nearly complete.

        Raises:
            JobError: The training job failed on its own, not because of a deliberate kill.
        """
        done = 0
        while done < len(numbers) and len(log(self.out)) < self.reference.steps - FARTHEST:
            try:
                self._trial(numbers[done], random.Random(f"{seed} {numbers[done]}"))
            except Missed:
                break
            done += 1
        output_length = len(read_output(self.out))
        self.job.finish(self.out)
        self._note_resumed(read_output(self.out)[output_length:], started=True)
        self._check_end()

    def _trial(self, number: int, chance: random.Random) -> None:
        choice = Choice.of(number, chance)
        before = len(read_output(self.out))
        attempt = Attempt(self.job.start(self.out), self.out, len(log(self.out)), self.reference.steps)
        try:
            attempt.kill(choice, chance)
        finally:
            self._end(attempt, choice)
            output = read_output(self.out)[before:]
            self._note_resumed(output, started="parameters on" in output)
        self.outcome.trials.append(examine(number, choice, attempt, self.reference))

    def _end(self, attempt: Attempt, choice: Choice) -> None:
        """Clean up after a kill: wait for the ranks to exit, and report an error if they do not.

        If only the MPI launcher was killed, do not wait, so that its orphaned ranks can overlap with the next launch.
        """
        attempt.stop()
        if choice.victim == job.LAUNCHER:
            self._orphans.append(attempt)
        elif attempt.wait_for_end():
            self.outcome.wrong.append(f"ranks kept running long after {choice.victim} was killed")

    def _note_resumed(self, output: str, started: bool) -> None:
        """Record in the previous kill's result which step training resumed from, parsed from the output `output`.

        If training `started` but reported no resume, the step is 0.
        """
        before: Trial | None = self.outcome.trials[-1] if self.outcome.trials else None
        if before and before.resumed is None:
            step = resumed_from(output)
            before.resumed = 0 if step is None and started else step

    def _check_end(self) -> None:
        """Verify the completed run's log and checkpoints against the uninterrupted run, then delete its directory."""
        wrong = []
        for attempt in self._orphans:
            wrong += ["ranks kept running after their launcher was killed"] if attempt.wait_for_end() else []
        if log(self.out) != self.reference.log:
            wrong.append("the log of a completed run differs from the reference run")
        wrong += self._wrong_checkpoints()
        self.outcome.wrong += wrong
        self.outcome.complete += not wrong
        shutil.rmtree(self.out)

    def _wrong_checkpoints(self) -> list[str]:
        directory = self.out / "checkpoints"
        found = committed(directory)
        wrong = [f"{path.name} was found damaged" for path in directory.glob("*.damaged-*")]
        for path in found:
            try:
                same = self.reference.agrees_with(inspect(path))
                wrong += [] if same else [f"{path.name} differs from the reference run"]
            except DamagedCheckpoint as error:
                wrong.append(str(error))
        steps = [int(path.name.removeprefix("step-")) for path in found]
        last = sorted({*range(EVERY, self.reference.steps, EVERY), self.reference.steps, *steps})[-KEEP:]
        if steps != last:
            wrong.append(f"a completed run has checkpoints {[path.name for path in found]}, expected steps {last}")
        return wrong


def run(job: Job, trials: int, seed: int = 0) -> Outcome:
    """Kill and resume training runs until `trials` kills have been checked.

    Raises:
        JobError: The training job failed on its own, not because of a deliberate kill.
    """
    reference = Reference.of(job, job.folder / "uninterrupted")
    outcome, number = Outcome(), 0
    while len(outcome.trials) < trials:
        Chain(job, reference, job.folder / f"run-{number}", outcome).run(range(len(outcome.trials), trials), seed)
        number += 1
    return outcome
