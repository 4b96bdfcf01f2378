"""Results of trials: what was killed, what that interrupted, what was found; and the report as Markdown."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np
from msgspec import field

from hpcdist.bench.crash.job import LAUNCHER, VICTIMS
from hpcdist.bench.harness import page, saved
from hpcdist.checkpoint.layout import MANIFEST, STATE

IDLE = "nothing being written"
PARTS = "parts being written"
COMMIT = "between parts and commit"
PRUNE = "an old one being removed"
STAGES = (IDLE, PARTS, COMMIT, PRUNE)

DRAFTS = "step-*.tmp-*"  # names of directories that are being written, or removed
_DRAFT = re.compile(r"step-(\d{8,})\.tmp-.*")
_SHARD = re.compile(r"shard-\d+-of-(\d+)\.h5")


def leftovers(directory: Path) -> dict[str, frozenset[str]]:
    """Names of the drafts in a checkpoint directory, and of the files in each."""
    return {path.name: frozenset(file.name for file in path.glob("*")) for path in directory.glob(DRAFTS)}


def stage(drafts: Mapping[str, Collection[str]], newest: int) -> str:
    """What was under way.

    Args:
        drafts: As of `leftovers`.
        newest: Step of the newest committed checkpoint, 0 if there is none.
    """
    steps = {int(match[1]): files for name, files in drafts.items() if (match := _DRAFT.fullmatch(name))}
    if not steps:
        return IDLE
    if max(steps) <= newest:
        return PRUNE
    return COMMIT if _has_all_parts(steps[max(steps)]) else PARTS


def _has_all_parts(files: Collection[str]) -> bool:
    """The index is written when all shards are; the manifest, which is written aside first, when all files are."""
    manifest = any(MANIFEST.partition(".")[0] in name for name in files)
    return manifest or (STATE in files and any(map(_SHARD.fullmatch, files)))


class Trial(saved.Row):
    """One kill.

    Attributes:
        number: Of the trial; with the seed of all it chooses victim and moment.
        victim: One of VICTIMS.
        trigger: What was waited for before the kill.
        stage: What it interrupted; one of STAGES.
        logged: Steps in the log.
        committed: Steps of the committed checkpoints.
        resumed: Step from which the next start went on, 0 for the beginning; None if that was killed before it said so.
        unreadable: Committed checkpoints that could not be read, or did not fit their digests.
        different: Committed checkpoints that are not those of the uninterrupted run, bit for bit.
        log_differs: Whether a row of the log is not that of the uninterrupted run.
        orphans: Whether ranks were still running when all this was looked at.
    """

    number: int
    victim: str
    trigger: str
    stage: str
    logged: int
    committed: list[int]
    resumed: int | None = None
    unreadable: list[str] = field(default_factory=list)
    different: list[str] = field(default_factory=list)
    log_differs: bool = False
    orphans: bool = False

    @property
    def newest(self) -> int:
        """Step of the newest committed checkpoint, 0 if there is none."""
        return max(self.committed, default=0)

    @property
    def lost(self) -> int | None:
        """Steps that had to be taken again."""
        return None if self.resumed is None else max(0, self.logged - self.resumed)

    def problems(self) -> list[str]:
        """What must not be."""
        found = [f"unreadable: {what}" for what in self.unreadable]
        found += [f"not that of the uninterrupted run: {what}" for what in self.different]
        found += ["the log is not that of the uninterrupted run"] if self.log_differs else []
        # An orphan may have committed another one in between.
        wrong = self.resumed is not None and (
            self.resumed < self.newest if self.orphans else self.resumed != self.newest
        )
        found += [f"resumed from {self.resumed}, the newest was {self.newest}"] if wrong else []
        return [f"trial {self.number}, {self.victim}: {what}" for what in found]


class Part(saved.Part):
    """All trials.

    Attributes:
        rows: The trials.
        complete: Runs that were brought to their end, with the log and the checkpoints of the uninterrupted run.
    """

    rows: list[Trial] = field(default_factory=list)
    complete: int = 0


HEAD = ("killed", "trials", *STAGES, "unreadable", "resumed from the newest", "other bits", "steps lost, median (most)")


def text(report: saved.Report[Part], figures: Mapping[str, str]) -> str:
    """The report as Markdown."""
    body: list[str] = []
    for name, part in report.parts.items():
        body += [f"## {name}", "", *_lines(part)] if len(report.parts) > 1 else _lines(part)
    return page.page("Killed at random, and resumed", report, body, "Nothing went wrong.")


def _lines(part: Part) -> Iterator[str]:
    config, trials = part.config, part.rows
    yield (
        f"{config['ranks']} ranks train with a checkpoint every {config['every']} steps, which {config['writers']} of "
        "them write in the background. They are killed with SIGKILL, resumed, and killed again. After each kill all "
        "committed checkpoints are read and compared with those of a run that nobody killed."
    )
    yield ""
    yield from page.rows(
        HEAD, [_row(name, [t for t in trials if name in (t.victim, "all")]) for name in (*VICTIMS, "all")]
    )
    yield (
        f"{part.complete} runs were complete in the end, with the log of the uninterrupted run in every row and its "
        "checkpoints in every bit."
    )
    if len(trials) < config["trials"]:
        yield f"It ended after {len(trials)} of {config['trials']} trials."
    orphans = sum(trial.orphans for trial in trials if trial.victim == LAUNCHER)
    yield f"In {orphans} trials the ranks of a killed launcher were still at work when the next start took over."
    yield ""


def _row(name: str, trials: Sequence[Trial]) -> list[str]:
    stages = Counter(trial.stage for trial in trials)
    seen = [trial for trial in trials if trial.resumed is not None]
    good = sum(not any("resumed" in problem for problem in trial.problems()) for trial in seen)
    lost = [trial.lost for trial in seen if trial.lost is not None]
    return [
        name,
        str(len(trials)),
        *(str(stages[each]) for each in STAGES),
        str(sum(len(trial.unreadable) for trial in trials)),
        f"{good} of {len(seen)}",
        str(sum(len(trial.different) + trial.log_differs for trial in trials)),
        f"{np.median(lost):.0f} ({max(lost)})" if lost else "-",
    ]
