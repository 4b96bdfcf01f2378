"""A run that is killed and resumed until it is complete. A trial: wait for a moment, kill, look at what is there."""

from __future__ import annotations

import random
import shutil
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from time import monotonic
from typing import TypeVar

import psutil

from hpcdist.bench.crash import job
from hpcdist.bench.crash.job import EVERY, KEEP, PATIENCE, Job, JobError, Reference, digests, log, resumed_from, said
from hpcdist.bench.crash.record import DRAFTS, Part, Trial, leftovers, stage
from hpcdist.checkpoint.reader import DamagedCheckpoint, committed, inspect

T = TypeVar("T")

START, STEP, DRAFT, COMMIT = "starting", "a step", "a draft", "a commit"  # what is waited for
WEIGHTS = {START: 1, STEP: 3, DRAFT: 5, COMMIT: 2}
STARTING = 2.0  # seconds from the start, at most
SAVING = 0.04  # seconds from the appearance of a draft, at most
REMOVING = 0.002  # seconds from a commit, at most
FARTHEST = 5 * EVERY  # steps between two kills, at most
SOON = 20.0  # seconds in which ranks without a launcher must have ended
GLANCE = 0.0005  # seconds between two looks


@dataclass(frozen=True)
class Choice:
    """What the numbers of a trial have chosen."""

    victim: str
    trigger: str
    steps: int
    delay: float

    @classmethod
    def of(cls, number: int, chance: random.Random) -> Choice:
        """Victims come in turn, moments at random."""
        victim = job.VICTIMS[number % len(job.VICTIMS)]
        trigger = DRAFT if victim == job.WRITER else chance.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]
        most = {START: STARTING, STEP: 0.01, DRAFT: SAVING, COMMIT: REMOVING}[trigger]
        return cls(victim, trigger, chance.randrange(1, FARTHEST), chance.uniform(0, most))


class Missed(Exception):
    """The run was complete before it could be killed."""


class Attempt:
    """A run that has been started to be killed."""

    def __init__(self, process: subprocess.Popen[bytes], out: Path, done: int, steps: int) -> None:
        self.process, self.out, self.done, self.steps = process, out, done, steps
        self.launcher = psutil.Process(process.pid)
        self.members: list[psutil.Process] = []

    def kill(self, choice: Choice, chance: random.Random) -> None:
        """Wait for the moment that was chosen, kill, and wait for the launcher's end.

        Raises:
            Missed: it came too late.
            JobError: the run failed before.
        """
        self._reach(choice)
        # now, as what comes next must be followed by the kill at once
        self.members = self._until(lambda: job.ranks(self.launcher))
        writer = self._moment(choice)
        job.kill(choice.victim, self.launcher, self.members, writer, chance)
        self.process.wait(PATIENCE)
        if self.process.returncode == 0:
            raise Missed

    def _reach(self, choice: Choice) -> None:
        """Wait for the time, or the step, that was chosen."""
        if choice.trigger == START:
            time.sleep(choice.delay)
        else:
            goal = min(self.done + choice.steps, self.steps - 1)
            self._until(lambda: _rows(self.out) >= goal)

    def _moment(self, choice: Choice) -> psutil.Process | None:
        """Wait for what the kill is to follow; returns the writer if that is to be killed."""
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

    def _until(self, look: Callable[[], T]) -> T:
        """Look until something is there, and return it."""
        deadline = time.monotonic() + PATIENCE
        while not (found := look()):
            if self.process.poll() == 0:
                raise Missed
            if self.process.returncode is not None or time.monotonic() > deadline:
                raise JobError(f"a run failed before it was killed:\n{said(self.out)}")
            time.sleep(GLANCE)
        return found

    def stop(self) -> None:
        """Kill what is left of the job if its launcher lives: it failed to go on, or we are to end ourselves."""
        if self.process.poll() is None:
            job.kill(job.JOB, self.launcher, job.ranks(self.launcher), None, random.Random())
            self.process.wait(PATIENCE)

    def ended(self) -> bool:
        """Whether all ranks are gone."""
        return not any(map(psutil.Process.is_running, self.members))

    def wait_for_end(self) -> list[psutil.Process]:
        """Wait until all ranks are gone; returns those that have to be killed."""
        _, alive = psutil.wait_procs(self.members, timeout=SOON)
        for process in alive:
            process.kill()
        return alive


def _rows(out: Path) -> int:
    """Steps in the log, cheaply."""
    path = out / "log.csv"
    return max(0, path.read_bytes().count(b"\n") - 1) if path.exists() else 0


def examine(number: int, choice: Choice, attempt: Attempt, reference: Reference) -> Trial:
    """Look at what a kill has left."""
    directory = attempt.out / "checkpoints"
    orphans = not attempt.ended()
    rows, drafts, paths = log(attempt.out), leftovers(directory), committed(directory)
    steps = [int(path.name.removeprefix("step-")) for path in paths]
    under_way = stage(drafts, max(steps, default=0))
    trial = Trial(number, choice.victim, choice.trigger, under_way, len(rows), steps, orphans=orphans)
    trial.log_differs = rows != reference.log[: len(rows)]
    for path in paths:
        _compare(path, reference, trial)
    return trial


def _compare(path: Path, reference: Reference, trial: Trial) -> None:
    """Read a committed checkpoint and note what is wrong with it."""
    try:
        checkpoint = inspect(path)
        if digests(checkpoint) != reference.digests.get(checkpoint.step):
            trial.different.append(path.name)
    except (DamagedCheckpoint, FileNotFoundError) as error:
        if path.exists() or not trial.orphans:  # an orphan may have removed an old one meanwhile
            trial.unreadable.append(str(error))


class Chain:
    """A run in the directory `out`; its trials are added to the part."""

    def __init__(self, job: Job, reference: Reference, out: Path, part: Part) -> None:
        self.job, self.reference, self.out, self.part = job, reference, out, part
        self._orphans: list[Attempt] = []

    def run(self, numbers: range, seed: int) -> int:
        """Trials of these numbers until the run is nearly complete, or they are done; returns how many.

        Raises:
            JobError: a run failed that nobody had killed.
        """
        done = 0
        while done < len(numbers) and len(log(self.out)) < self.reference.steps - FARTHEST:
            try:
                self._trial(numbers[done], random.Random(f"{seed} {numbers[done]}"))
            except Missed:
                break
            done += 1
        said_before = len(said(self.out))
        self.job.finish(self.out)
        self._note_resumed(said(self.out)[said_before:], started=True)
        self._check_end()
        return done

    def _trial(self, number: int, chance: random.Random) -> None:
        choice = Choice.of(number, chance)
        before = len(said(self.out))
        attempt = Attempt(self.job.start(self.out), self.out, len(log(self.out)), self.reference.steps)
        try:
            attempt.kill(choice, chance)
        finally:
            self._end(attempt, choice)
            words = said(self.out)[before:]
            self._note_resumed(words, started="parameters on" in words)
        self.part.rows.append(examine(number, choice, attempt, self.reference))

    def _end(self, attempt: Attempt, choice: Choice) -> None:
        """Wait for the ranks to end; those without a launcher may still be at work when the next start comes."""
        attempt.stop()
        if choice.victim == job.LAUNCHER:
            self._orphans.append(attempt)
        elif attempt.wait_for_end():
            self.part.wrong.append(f"ranks were still there long after their job: {choice.victim} was killed")

    def _note_resumed(self, words: str, started: bool) -> None:
        """Note for the trial before where this start went on, if it came so far that it said so."""
        before: Trial | None = self.part.rows[-1] if self.part.rows else None
        if before and before.resumed is None:
            step = resumed_from(words)
            before.resumed = 0 if step is None and started else step

    def _check_end(self) -> None:
        """See that the end is as if nothing had happened."""
        wrong = []
        for attempt in self._orphans:
            wrong += ["ranks outlived their launcher"] if attempt.wait_for_end() else []
        if log(self.out) != self.reference.log:
            wrong.append("the log of a complete run is not that of the uninterrupted one")
        wrong += self._wrong_checkpoints()
        self.part.wrong += wrong
        self.part.complete += not wrong
        shutil.rmtree(self.out)

    def _wrong_checkpoints(self) -> list[str]:
        directory = self.out / "checkpoints"
        found = committed(directory)
        wrong = [f"{path.name} was found damaged" for path in directory.glob("*.damaged-*")]
        for path in found:
            try:
                same = digests(inspect(path)) == self.reference.digests.get(inspect(path).step)
                wrong += [] if same else [f"{path.name} is not that of the uninterrupted run"]
            except DamagedCheckpoint as error:
                wrong.append(str(error))
        last = sorted(self.reference.digests)[-KEEP:]
        if [int(path.name.removeprefix("step-")) for path in found] != last:
            wrong.append(f"checkpoints {[path.name for path in found]} of a complete run are not {last}")
        return wrong


def run(part: Part, job: Job, written: Callable[[], None] = lambda: None) -> None:
    """Carry out the trials that the config of a part asks for.

    Args:
        part: Where they are added.
        job: What to kill.
        written: Called after each run that was brought to its end.

    Raises:
        JobError: a run failed that nobody had killed.
    """
    began = monotonic()
    trials, number = part.config["trials"], 0
    try:
        reference = Reference.of(job, job.folder / "uninterrupted")
        while len(part.rows) < trials:
            chain = Chain(job, reference, job.folder / f"run-{number}", part)
            chain.run(range(len(part.rows), trials), part.config["seed"])
            number += 1
            part.seconds = monotonic() - began
            written()
    finally:
        part.seconds = monotonic() - began
