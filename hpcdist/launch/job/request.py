"""What a job is to run: the options of `hpcdist job`, with the trainer's defaults filled in."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from hpcdist.launch.job.devices import NEAREST
from hpcdist.launch.job.state import State
from hpcdist.util.launcher_variables import BatchJob

TRAINER = re.compile(r"(python\S* (-\w+ )*-m )?hpcdist train( |$)")
SWEEP = re.compile(r"(python\S* (-\w+ )*-m )?hpcdist sweep( |$)")


@dataclass(frozen=True)
class Request:
    """The allocation, and the options of `hpcdist job`; see its help."""

    job: BatchJob
    command: tuple[str, ...]
    name: str | None = None
    devices: str = NEAREST
    nodes: int | None = None
    bind_cores: bool = False
    doctor: bool = False
    requeue: bool = False
    restarts: bool = False

    @property
    def _bare_command(self) -> str:
        return " ".join(Path(word).name for word in self.command)

    @property
    def is_sweep(self) -> bool:
        """Whether the command is `hpcdist sweep`, whose ranks have no use for more cores."""
        return bool(SWEEP.match(self._bare_command))

    @property
    def _options_begin(self) -> int:
        """The index of the first option of `hpcdist train` in the command, or 0 for another program."""
        match = TRAINER.match(self._bare_command)
        return len(match[0].split()) if match else 0

    @property
    def is_trainer(self) -> bool:
        """Whether the command is `hpcdist train`, which keeps a record of its run."""
        return self._options_begin > 0

    @property
    def study(self) -> str | None:
        """The folder of `hpcdist train --study`, which has no checkpoints."""
        return _last_value(self.command, "--study") if self.is_trainer else None

    @property
    def out(self) -> Path:
        """The output folder. A program without one has the working directory."""
        given = _last_value(self.command, "--out") if self.is_trainer else None
        default = f"job-{self.job.id}" if self.is_trainer else os.curdir
        return Path(self.study or given or os.environ.get("OUT") or self.name or default)

    @property
    def state(self) -> State:
        """The notes of this start."""
        return State(self.out.absolute() / f".job-{self.job.id}" / f"start-{self.job.start}")

    @property
    def uses_gpus(self) -> bool:
        """Whether the job has GPUs. Not every site says so, and the flag of the trainer or a sweep counts too."""
        has_flag = self.is_trainer or self.is_sweep
        return self.job.has_gpus or (has_flag and _last_value(self.command, "--device") == "cuda")

    @property
    def program(self) -> list[str]:
        """The command of each rank. The trainer's defaults precede the user's options, which override them."""
        if not self.is_trainer:
            return [*self.command]
        defaults = ["--out", str(self.out), "--resume", "auto"]
        if self.restarts:
            defaults += ["--fallback", "partner-every=10"]
        if self.devices == NEAREST and self.job.has_gpus:
            defaults += ["--device", "cuda"]
        return [*self.command[: self._options_begin], *defaults, *self.command[self._options_begin :]]


def _last_value(words: Sequence[str], flag: str) -> str | None:
    value = None
    for previous, word in pairwise(words):
        if previous == flag:
            value = word
        elif word.startswith(f"{flag}="):
            value = word.partition("=")[2]
    return value
