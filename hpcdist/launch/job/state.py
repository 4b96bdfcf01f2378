"""The hidden folder in which a job's steps leave notes for each other. It is removed when the job has ended."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import NamedTuple

from hpcdist.launch.job.steps import log
from hpcdist.util.storage import make_folder, patiently, retried

STARTED = "started"  # rank 0 runs
EXITED = "exited"  # its exit code
STOPPED = "stopped"  # some rank has exited with 85
FAILED = "failed"  # the exit code of the first rank that has failed
CRASHED = "crashed"  # the same, if no signal and no stop came before that
BEGAN = "began"  # the batch host's time at the start
EARLIER_LAUNCH = "earlier-launch"  # the ID of the last launch in the run's record before this start
CUDA_AWARE = "cuda-aware"  # the result of the probe


class State(NamedTuple):
    """The notes of one start of a job. Each start has its own folder, so that none sees a stale note."""

    folder: Path

    @property
    def of_all_starts(self) -> State:
        """The notes that outlast a requeue."""
        return State(self.folder.parent)

    @retried
    def write(self, name: str, value: object = "", append: bool = False) -> None:
        """Store a note, or add a line to it."""
        make_folder(self.folder)  # on every node, in case they do not share the folder
        with (self.folder / name).open("a" if append else "w", encoding="utf-8") as file:
            file.write(f"{value}\n")

    def try_write(self, name: str, value: object = "", append: bool = False) -> bool:
        """Store a note, or log why that has failed. Return whether it is stored."""
        try:
            self.write(name, value, append)
        except OSError as error:
            log(f"cannot write {self.folder / name}: {error.strerror}")
            return False
        return True

    def read(self, name: str) -> str | None:
        """Return a note, or None if there is none or the storage fails."""
        try:
            return patiently((self.folder / name).read_bytes).decode().strip()
        except OSError:
            return None

    def remove(self) -> None:
        """Delete the notes, as far as the storage allows."""
        shutil.rmtree(self.folder, ignore_errors=True)
