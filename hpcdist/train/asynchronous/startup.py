"""What a run with a preset begins with: settings, a checkpoint, or the log of another run."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from hpcdist.asynchrony.log import Record, read
from hpcdist.checkpoint import Checkpoint, DamagedCheckpoint, Fence
from hpcdist.checkpoint.reader import check
from hpcdist.checkpoint.writer import set_aside
from hpcdist.train import resume
from hpcdist.train.asynchronous.recorder import DECISIONS, MERGES
from hpcdist.train.config import AUTO, Config, flag, places_of


@dataclass(frozen=True)
class Start:
    """What a run begins with.

    Attributes:
        config: The effective settings.
        checkpoint: Where to go on, if anywhere.
        record: A run to be repeated, if any.
        notes: What the user should know.
    """

    config: Config
    checkpoint: Checkpoint | None = None
    record: Record | None = None
    notes: list[str] = field(default_factory=list)


def begin(settings: dict[str, Any], fence: Fence | None = None) -> Start:
    """Find out what is to be done, on one rank.

    Args:
        settings: Fields of `Config` that are not to have their defaults.
        fence: The claim by which damaged checkpoints are set aside; without it, nothing is changed on the disk.

    Raises:
        ValueError, OSError, DamagedCheckpoint: it cannot be done.
    """
    places = places_of(settings)
    if places.replay:
        return _repeat(places, settings)
    start = resume.begin(settings, fence)
    checkpoint = start.checkpoint
    if checkpoint is None:
        return Start(start.config, notes=start.notes)
    assert isinstance(checkpoint, Checkpoint)  # there are no copies in memory
    if MERGES not in checkpoint.facts:
        raise resume.ResumeError(f"{checkpoint.path} is of a run without --preset; give another --checkpoint-dir")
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
    """The preset that a run would have; nothing for one in which all ranks step together."""
    return "a log" if places_of(settings).replay else resume.begin(settings).config.preset


def _repeat(places: Config, settings: dict[str, Any]) -> Start:
    """A run that does what another did."""
    record = read(Path(places.replay))
    if (Path(places.out) / DECISIONS).resolve() == Path(places.replay).resolve():
        raise ValueError(f"--out {places.out} has the run that is to be repeated: give another one")
    stored = record.heads[0]["settings"]
    config = Config.after(stored, settings)
    if changed := differing(stored, config.lasting()):
        raise ValueError(f"a run is repeated with its own settings: leave out {', '.join(changed)}")
    changed = sorted({name for head in record.heads for name in differing(stored, head["settings"])})
    if changed := changed + ["number of workers"] * (len({len(head["ranks"]) for head in record.heads}) > 1):
        raise ValueError(f"{places.replay}: it cannot be repeated, as it went on with another {', '.join(changed)}")
    return Start(config, record=record, notes=[f"repeats the decisions of {places.replay}"])


def differing(settings: dict[str, Any], others: dict[str, Any]) -> list[str]:
    """Flags of settings that are not the same, but for those that change no bits."""
    names = [name for name in settings if not name.startswith("checkpoint_") and name != "keep"]
    return [flag(name) for name in names if settings[name] != others.get(name)]
