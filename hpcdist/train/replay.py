"""Start-up of asynchronous training: from scratch, from a checkpoint, or as a replay of a recorded run."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from hpcdist.asynchrony.log import DecisionLog, read
from hpcdist.checkpoint import Checkpoint, DamagedCheckpoint, Fence
from hpcdist.checkpoint.reader import check
from hpcdist.checkpoint.writer import set_aside
from hpcdist.train import resume
from hpcdist.train.asynchronous.recorder import DECISIONS, MERGES
from hpcdist.train.config import AUTO, Config, ConfigError, flag, launch_config
from hpcdist.train.earlier_run import EarlierRun


@dataclass(frozen=True)
class Start:
    """The starting point of an asynchronous training run.

    Attributes:
        config: The effective settings.
        checkpoint: The checkpoint to resume from, if any.
        record: For `--replay`, the log of which updates an earlier run merged, and in which order. Otherwise None.
        notes: Messages for the user.
    """

    config: Config
    checkpoint: Checkpoint | None = None
    record: DecisionLog | None = None
    notes: list[str] = field(default_factory=list)


def begin(settings: dict[str, Any], fence: Fence | None = None) -> Start:
    """Determine whether asynchronous training starts from scratch, resumes, or replays a recorded run.

    Call this on one rank only.

    Args:
        settings: The `Config` fields that the user set.
        fence: This job's exclusive ownership of the checkpoint directory, which is needed to rename damaged
            checkpoints and to move a finished run aside. If None, nothing on disk is modified.

    Raises:
        ValueError: The settings are invalid or do not match the checkpoint or the recorded run.
        OSError: The `--replay` file cannot be read.
        DamagedCheckpoint: The checkpoint given as `--resume PATH` is damaged.
    """
    places = launch_config(settings)
    if places.replay:
        replay = _start_replay(places, settings)
        if finished := resume.finished_run(EarlierRun.find(places)):
            replay.notes.append(finished.move_aside(fence))
        return replay
    start = resume.begin(settings, fence)
    checkpoint = start.checkpoint
    if checkpoint is None:
        return Start(start.config, notes=start.notes)
    assert isinstance(checkpoint, Checkpoint)  # asynchronous runs have no partner copies
    if MERGES not in checkpoint.metadata:
        raise resume.ResumeError(f"{checkpoint.path} was saved without --preset; use another --checkpoint-dir")
    try:
        if fence:
            check(checkpoint)
    except DamagedCheckpoint as error:
        if not fence or places.resume != AUTO:
            raise
        set_aside(fence, error.path)
        return begin(settings, fence)
    return Start(start.config, checkpoint, notes=[*start.notes, f"resumed from {checkpoint.path}"])


def preset_of(settings: dict[str, Any]) -> str:
    """Return a non-empty string if training is asynchronous, and "" if it is synchronous.

    The string is the `--preset` name from `settings` or from the checkpoint to resume, or "a log" with `--replay`.
    """
    return "a log" if launch_config(settings).replay else resume.begin(settings).config.preset


def _start_replay(places: Config, settings: dict[str, Any]) -> Start:
    """Return the starting point for `--replay`, after checking that the recorded training run can be reproduced."""
    record = read(Path(places.replay))
    if (Path(places.out) / DECISIONS).resolve() == Path(places.replay).resolve():
        raise ConfigError(f"--out {places.out} contains the run being replayed: choose another directory")
    stored = record.heads[0]["settings"]
    config = Config.after(stored, settings)
    if changed := differing(stored, config.lasting()):
        raise ConfigError(f"--replay uses the settings of the recorded run: remove {', '.join(changed)}")
    changed = sorted({name for head in record.heads for name in differing(stored, head["settings"])})
    if changed := changed + ["number of workers"] * (len({len(head["ranks"]) for head in record.heads}) > 1):
        raise ValueError(f"cannot replay {places.replay}: the run was resumed with a different {', '.join(changed)}")
    return Start(config, record=record, notes=[f"replaying the decisions in {places.replay}"])


def differing(settings: dict[str, Any], others: dict[str, Any]) -> list[str]:
    """Return the command-line flags of the settings whose values differ between `settings` and `others`.

    Checkpoint settings are ignored, because they do not affect the results of training.
    """
    names = [name for name in settings if not name.startswith("checkpoint_") and name != "keep"]
    return [flag(name) for name in names if settings[name] != others.get(name)]
