"""The run that is already in the output directory: protect its settings and log, or move a finished run aside."""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

from hpcdist.checkpoint import Fence, newest
from hpcdist.train import config_file, tensorboard
from hpcdist.train.config import (
    AUTO,
    BEFORE_INTRODUCTION,
    BEST,
    CHECKPOINTS,
    FREQUENCIES,
    LAUNCH_SETTINGS,
    Config,
    ConfigError,
    flag,
)
from hpcdist.train.results import FIGURE, LOG, SETTINGS, SUMMARY
from hpcdist.util.atomic_files import fsync

PREVIOUS = "previous-"  # prefix of the numbered folders that receive finished runs
# The summary is last, so that a launch that is killed while it moves these leaves the rest for the next launch.
OUTPUTS = (BEST, tensorboard.FOLDER, "decisions.jsonl", "profile.json", "profile.png", FIGURE, LOG, SUMMARY)


@dataclass(frozen=True)
class EarlierRun:
    """The files of an earlier launch in the output directory `out`, and the `settings` in its config.toml."""

    out: Path
    settings: dict[str, Any]

    @classmethod
    def find(cls, config: Config) -> EarlierRun | None:
        """Return the run in `config.out`, or None if there is none.

        Raises:
            ConfigError: The run is to be resumed, and its settings cannot be read.
        """
        out = Path(config.out)
        if not ((out / SETTINGS).is_file() and ((out / LOG).is_file() or (out / SUMMARY).is_file())):
            return None
        try:
            stored = config_file.read(out / SETTINGS)
        except ConfigError as error:
            if config.resume == AUTO:
                raise ConfigError(f"{error}; repair the settings of the run in {out}, or use another --out") from None
            stored = {}
        return cls(out, {**vars(Config()), **BEFORE_INTRODUCTION, **stored})

    @property
    def lasting(self) -> dict[str, Any]:
        """The settings that a checkpoint of the run would store."""
        return {name: value for name, value in self.settings.items() if name not in LAUNCH_SETTINGS}

    @property
    def checkpoints(self) -> Path:
        """The run's checkpoint directory."""
        return Path(self.settings["checkpoint_dir"] or self.out / CHECKPOINTS)

    @property
    def is_complete(self) -> bool:
        """Whether the run has finished."""
        return (self.out / SUMMARY).is_file()

    @property
    def has_frequency(self) -> bool:
        """Whether the user asked for checkpoints during the run."""
        return any(self.settings[name] for name in FREQUENCIES)

    def saves_to(self, directory: Path) -> bool:
        """Return whether `directory` is the run's checkpoint directory."""
        return self.checkpoints.resolve() == directory.resolve()

    def gives_up(self, directory: Path) -> bool:
        """Return whether the checkpoints in `directory` are this run's, and would be moved aside with it."""
        last = newest(directory)[0] if self.saves_to(directory) else None
        return last is not None and not self.differences(last.metadata.get("configuration", {}))

    def differences(self, settings: dict[str, Any]) -> dict[str, str]:
        """Describe each of `settings` that would make this run another one, such as "--epochs 1, not 2"."""
        return {
            name: f"{flag(name)} {before!r}, not {settings[name]!r}"
            for name, before in self.lasting.items()
            if settings.get(name, before) != before and not _is_incidental(name)
        }

    def move_aside(self, fence: Fence | None) -> str:
        """Move the run into a new numbered folder, unless `fence` is None, and return a note that says so."""
        folder = next(path for number in count(1) if not (path := self.out / f"{PREVIOUS}{number}").exists())
        if fence is None:
            return f"the finished run in {self.out} would be moved to {folder}"
        with fence.held():
            (folder / CHECKPOINTS).mkdir(parents=True)
            shutil.copy2(self.out / SETTINGS, folder)
            fsync(folder / SETTINGS)
            for directory in filter(self.gives_up, (self.out / CHECKPOINTS, fence.directory)):
                for path in sorted(directory.glob("step-*")):
                    shutil.move(path, folder / CHECKPOINTS)  # may be on another file system
            for name in OUTPUTS:
                if (self.out / name).exists():
                    (self.out / name).rename(folder / name)
            for changed in (folder / CHECKPOINTS, folder, self.out):
                fsync(changed)
        return f"the finished run in {self.out} was moved to {folder}"


def _is_incidental(name: str) -> bool:
    """Return whether a setting concerns only the saving of checkpoints, or follows the number of ranks."""
    return name.startswith("checkpoint_") or name in ("keep", "partner_every", "dp")
