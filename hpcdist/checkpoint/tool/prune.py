"""Remove old checkpoints from a directory that no run is using."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from hpcdist.checkpoint import writer
from hpcdist.checkpoint.fence import CleaningFence
from hpcdist.checkpoint.reader import Checkpoint, DamagedCheckpoint, committed, read_manifest
from hpcdist.checkpoint.tool.owner import refuse_if_owned
from hpcdist.checkpoint.tool.rows import state_nbytes
from hpcdist.checkpoint.tool.verify import damages
from hpcdist.util.display import ByteProgress
from hpcdist.util.storage import matching


class NoIntactCheckpoint(RuntimeError):
    """Raised when pruning is refused because every checkpoint that would be kept is damaged."""


@dataclass(frozen=True)
class Pruned:
    """The result of pruning a checkpoint directory.

    Attributes:
        removed: The removed paths.
        kept: The remaining checkpoints, oldest first.
        read: The kept checkpoint that was verified to be intact, or None if no verification was needed.
        damaged: One error for each kept checkpoint that was found damaged before an intact one was reached.
    """

    removed: list[Path]
    kept: list[Path]
    read: Path | None = None
    damaged: list[DamagedCheckpoint] = field(default_factory=list)


def prune(directory: Path, keep: int, force: bool, damaged: bool = False) -> Pruned:
    """Remove all but the newest `keep` checkpoints, and the unfinished saves of earlier runs.

    Args:
        directory: The checkpoint directory.
        keep: Number of checkpoints to keep. At least one of them must be intact.
        force: Whether to proceed even if the job that owns the directory may still be running.
        damaged: Whether to also remove checkpoints that were set aside as damaged.

    Raises:
        DirectoryInUse: The directory's owner may still be running, and `force` is false.
        NoIntactCheckpoint: Every checkpoint to keep is damaged. Nothing was removed.
        FencedOut: Another job took over the directory during pruning.
    """
    too_many = len(committed(directory)) > keep
    aside = matching(directory, "step-*.damaged-*") if damaged else []
    if not (too_many or aside or writer.leftovers(directory)):
        return Pruned([], committed(directory))
    if not force:
        refuse_if_owned(directory)
    fence = CleaningFence(directory)
    kept = committed(directory)[-keep:]
    whole, seen, removed = None, list[DamagedCheckpoint](), list[Path]()
    if too_many:
        whole, seen = _newest_intact(kept)
        if whole is None:
            raise NoIntactCheckpoint(
                f"nothing was removed, because all checkpoints to keep are damaged: {'; '.join(map(str, seen))}"
            )
        removed = writer.prune(fence, keep)
    return Pruned([*removed, *writer.discard(fence, aside), *writer.remove_leftovers(fence)], kept, whole, seen)


def _newest_intact(paths: list[Path]) -> tuple[Path | None, list[DamagedCheckpoint]]:
    """Return the newest intact checkpoint in `paths` (or None), and one error for each newer, damaged checkpoint."""
    damaged = []
    for path in reversed(paths):
        try:
            read_whole(path)
        except DamagedCheckpoint as error:
            damaged.append(error)
        else:
            return path, damaged
    return None, damaged


def read_whole(path: Path) -> None:
    """Read and verify the entire checkpoint at `path`, showing a progress bar.

    Raises:
        DamagedCheckpoint: The checkpoint is damaged. The first problem is reported.
    """
    checkpoint = Checkpoint(path, read_manifest(path))
    with ByteProgress(f"reading {path.name}", state_nbytes(checkpoint), is_main_work=True) as shown:
        if problem := next(damages(checkpoint, shown.add), None):
            raise DamagedCheckpoint(path, problem)
