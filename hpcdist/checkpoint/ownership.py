"""A store's claim to its directory, which it makes only when it first saves, because it may be just a reader."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from mpi4py import MPI

from hpcdist.checkpoint.fence import OWNER, DeferredFence, Fence
from hpcdist.checkpoint.layout import step_of
from hpcdist.checkpoint.reader import Checkpoint, DamagedCheckpoint, committed, is_damaged, read_manifest
from hpcdist.checkpoint.writer import check_step, remove_leftovers, set_aside
from hpcdist.mpi.collective_errors import on_root
from hpcdist.util.paths import anchored
from hpcdist.util.storage import exists, may_write, resolved


class Ownership:
    """Whether a job owns a checkpoint directory, and what it must tidy up when it does. Its methods are collective.

    Args:
        comm: The ranks of the job.
        directory: The checkpoint directory.
        fence: The proof of ownership, if the job has already taken it.

    Attributes:
        is_owner: Whether the job has claimed the directory.
        may_be_in_use: Whether the directory showed signs of another job when this one opened it.
        skipped: The damaged checkpoints that wait to be set aside.
    """

    def __init__(self, comm: MPI.Intracomm, directory: Path, fence: Fence | None) -> None:
        self._comm = comm
        self._directory = directory
        self.fence: Fence = fence or on_root(comm, lambda: DeferredFence(directory))
        self.fence.directory = anchored(self.fence.directory, directory)
        self._deferred = self.fence if isinstance(self.fence, DeferredFence) else None
        self.is_owner = self._deferred is None
        self.may_be_in_use = False
        self.skipped: list[Path] = []
        self._base: set[Path] | None = None  # until its first commit, the checkpoints that the job builds on
        if self._deferred:
            self._base = set(on_root(comm, lambda: committed(directory)))
            self.may_be_in_use = bool(self._base) or on_root(comm, lambda: exists(directory / OWNER))

    def claim(self, step: int) -> None:
        """Take the directory over in order to save `step`, and remove the unfinished saves of earlier jobs."""
        if self._deferred and not self.is_owner:
            base = (self._base or set()).difference(self.skipped)
            # A save that will be refused must not stop the present owner.
            on_root(self._comm, lambda: check_step(step, base.intersection(committed(self._directory))))
            on_root(self._comm, self._deferred.claim)
            on_root(self._comm, lambda: remove_leftovers(self.fence))
            self.is_owner = True
            self.set_aside([])

    def set_aside(self, damaged: list[Path]) -> None:
        """Rename damaged checkpoints. While another job may own the directory, only add them to `skipped`."""

        def rename() -> list[Path]:
            if not (self.is_owner or self._is_free()):
                return [*self.skipped, *damaged]
            for path in [*filter(is_damaged, self.skipped), *damaged]:  # the owner may have replaced one meanwhile
                set_aside(self.fence, path)
            return []

        if damaged or self.skipped:
            self.skipped = [anchored(path, self._directory) for path in on_root(self._comm, rename)]

    def _is_free(self) -> bool:
        return self._deferred is not None and self._deferred.is_abandoned() and may_write(self._directory)

    def build_on(self, checkpoint: Checkpoint) -> None:
        """Note that the job has restored `checkpoint`, which may have been committed since it opened the directory."""

        def leading_up() -> list[Path]:
            is_here = resolved(checkpoint.path.parent) == resolved(self._directory)
            return [path for path in committed(self._directory) if is_here and step_of(path.name) <= checkpoint.step]

        if self._base is not None:
            self._base.update(on_root(self._comm, leading_up))

    def superseded(self) -> list[Path]:
        """Return the checkpoints that an earlier job has committed since this one's restore."""
        if self._base is None:
            return []
        paths = on_root(self._comm, lambda: [*filter(self._is_superseded, committed(self._directory))])
        return [self._directory / path.name for path in paths]

    def _is_superseded(self, path: Path) -> bool:
        if path in (self._base or ()):
            return False
        with suppress(DamagedCheckpoint):
            return read_manifest(path).token != self.fence.token  # an interrupted save may have been committed
        return True

    def note_commit(self) -> None:
        """Note that a save has succeeded, which has set the superseded checkpoints aside."""
        self._base = None

    def release(self) -> None:
        """Note that the job will not save again."""
        if self._deferred:
            self._deferred.release()
