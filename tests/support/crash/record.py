"""Results of the checkpoint crash test: what each kill interrupted, which checks failed, and the Markdown report."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np
from hpcdist.tools.bench.crash.job import LAUNCHER, VICTIMS
from msgspec import field

from hpcdist.checkpoint.layout import MANIFEST, STATE
from hpcdist.tools.bench.harness import page, saved

IDLE = "nothing being written"
PARTS = "parts being written"
COMMIT = "between parts and commit"
PRUNE = "an old one being removed"
STAGES = (IDLE, PARTS, COMMIT, PRUNE)
# Display labels of the stage names that are stored in the JSON report.
LABELS = {IDLE: "while idle", PARTS: "while writing shards", COMMIT: "before commit", PRUNE: "while pruning"}

DRAFTS = "step-*.tmp-*"  # checkpoint directories that are being written or deleted
_DRAFT = re.compile(r"step-(\d{8,})\.tmp-.*")
_SHARD = re.compile(r"shard-\d+-of-(\d+)\.h5")


def leftovers(directory: Path) -> dict[str, frozenset[str]]:
    """Map each temporary checkpoint directory in `directory` to the names of its files."""
    return {path.name: frozenset(file.name for file in path.glob("*")) for path in directory.glob(DRAFTS)}


def stage(drafts: Mapping[str, Collection[str]], newest: int) -> str:
    """Return which stage of checkpointing a kill interrupted: idle, writing shards, committing or pruning.

    Args:
        drafts: Temporary checkpoint directories, as returned by `leftovers`.
        newest: Step of the newest committed checkpoint, or 0 if there is none.
    """
    steps = {int(match[1]): files for name, files in drafts.items() if (match := _DRAFT.fullmatch(name))}
    if not steps:
        return IDLE
    if max(steps) <= newest:
        return PRUNE
    return COMMIT if _has_all_parts(steps[max(steps)]) else PARTS


def _has_all_parts(files: Collection[str]) -> bool:
    """Return whether the `files` of an uncommitted checkpoint show that all its shards were written.

    The evidence is the index file or the manifest, possibly under a temporary name. Both are written after the shards.
    """
    manifest = any(MANIFEST.partition(".")[0] in name for name in files)
    return manifest or (STATE in files and any(map(_SHARD.fullmatch, files)))


class Trial(saved.Row):
    """Result of killing a training run once and checking the checkpoints and log that it left behind.

    Attributes:
        number: Trial number. Together with the seed, it determines which process is killed, and when.
        victim: Process that was killed, one of `VICTIMS`.
        trigger: Event that the kill waited for.
        stage: Checkpoint stage that the kill interrupted, one of `STAGES`.
        logged: Number of steps in the training log.
        committed: Steps of the committed checkpoints.
        resumed: Step that the next launch resumed from (0 for a fresh start), or None if that launch was killed before
            reporting it.
        unreadable: Errors of committed checkpoints that could not be read or failed their checksums.
        different: Committed checkpoints that are not bit-identical to those of the reference run.
        log_differs: Whether any log row differs from the reference run.
        orphans: Whether ranks were still running while the files were checked.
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
        """Number of training steps that had to be repeated after the kill, or None if the resume step is unknown."""
        return None if self.resumed is None else max(0, self.logged - self.resumed)

    def problems(self) -> list[str]:
        """Return a message for each failed check of this trial."""
        found = [f"unreadable: {what}" for what in self.unreadable]
        found += [f"differs from the reference run: {what}" for what in self.different]
        found += ["the log differs from the reference run"] if self.log_differs else []
        # Orphaned ranks may have committed a newer checkpoint in the meantime.
        wrong = self.resumed is not None and (
            self.resumed < self.newest if self.orphans else self.resumed != self.newest
        )
        found += [f"resumed from step {self.resumed}, but the newest was step {self.newest}"] if wrong else []
        return [f"trial {self.number}, {self.victim}: {what}" for what in found]


class CrashSection(saved.ReportPart):
    """Results of all crash trials with one set of training flags.

    Attributes:
        rows: One result per trial.
        complete: Number of runs that completed with the same log and checkpoints as an uninterrupted run.
    """

    rows: list[Trial] = field(default_factory=list)
    complete: int = 0


HEAD = (
    "process killed",
    "trials",
    *(LABELS[each] for each in STAGES),
    "unreadable checkpoints",
    "resumed from newest",
    "mismatches",
    "steps lost: median (max)",
)
EXPLANATION = """\
A training run is killed with SIGKILL at a random moment, resumed, and killed again until it completes. After each kill,
all committed checkpoints are read and compared with those of an uninterrupted reference run.

The four columns after **trials** count the kills by the checkpoint stage that they interrupted. **Resumed from newest**
counts only launches that reported their resume step before the next kill. **Mismatches** are checkpoints or logs that
differ from the reference run.
"""


def text(report: saved.Report[CrashSection], figures: Mapping[str, str]) -> str:
    """Render the report as Markdown."""
    body = [EXPLANATION]
    for name, part in report.parts.items():
        body += [f"## {name}", "", *_lines(part)] if len(report.parts) > 1 else _lines(part)
    return page.page("Checkpoint crash test: random kills and resumes", report, body, "All checks passed.")


def _lines(part: CrashSection) -> Iterator[str]:
    config, trials = part.config, part.rows
    yield (
        f"{config['ranks']} ranks train with a checkpoint every {config['every']} steps, written in the background by "
        f"{config['writers']} of them."
    )
    yield ""
    yield from page.rows(
        HEAD, [_row(name, [t for t in trials if name in (t.victim, "all")]) for name in (*VICTIMS, "all")]
    )
    yield f"Runs that completed with the same log and bit-identical checkpoints as the reference run: {part.complete}."
    if len(trials) < config["trials"]:
        yield f"The test stopped after {len(trials)} of {config['trials']} trials."
    orphans = sum(trial.orphans for trial in trials if trial.victim == LAUNCHER)
    yield f"Trials in which the ranks of a killed launcher were still running at the next launch: {orphans}."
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
