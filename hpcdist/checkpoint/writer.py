"""Create, commit and remove checkpoint directories, safely against a kill at any moment.

A directory with a committed name (step-N) is always complete. It gets that name only after all its files are on
disk, and it is renamed again before its first file is deleted.
"""

from __future__ import annotations

import errno
import logging
import os
import shutil
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, count
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from hpcdist.checkpoint.fence import OWNER, Fence
from hpcdist.checkpoint.layout import MANIFEST, SUPERSEDED, Manifest, directory_name, draft_suffix, step_of
from hpcdist.checkpoint.reader import DamagedCheckpoint, check_directory, committed, read_manifest
from hpcdist.util.atomic_files import drafts_of, fsync, write_text
from hpcdist.util.notes import log_once
from hpcdist.util.storage import exists, is_dir, matching, may_write, patiently, resolved

logger = logging.getLogger(__name__)


def claim(directory: Path) -> Fence:
    """Take ownership of a checkpoint directory, so that earlier jobs cannot commit to it.

    Also remove their unfinished saves.
    """
    check_directory(directory)
    fence = Fence(directory)
    remove_leftovers(fence)
    return fence


def begin(fence: Fence, step: int, superseded: Sequence[Path] = ()) -> Path:
    """Create and return the temporary directory in which the checkpoint for `step` is written before its commit.

    Raises:
        ValueError: `step` is negative.
        FencedOut: Another job has taken over the checkpoint directory.
        FileExistsError: A checkpoint of this step or a later one exists, other than those `superseded`.
    """

    def create() -> Path:
        check_step(step, set(committed(fence.directory)).difference(superseded))
        draft = _unused(fence, directory_name(step))
        draft.mkdir()
        return draft

    return fence.run(create)


def check_step(step: int, existing: Collection[Path]) -> None:
    """Raise the errors of `begin` about `step`, given the `existing` checkpoints."""
    if step < 0:
        raise ValueError(f"step must be non-negative, got {step}")
    for path in existing:
        if step_of(path.name) >= step:
            refuse_renamed(path)
        if step_of(path.name) == step:
            _refuse_to_replace(path)
    # A checkpoint saved out of order would be pruned first, and a restart would never resume from it.
    newest = max(existing, key=lambda path: step_of(path.name), default=None)
    if newest and step_of(newest.name) > step:
        raise FileExistsError(
            f"{newest.parent} holds a checkpoint of step {step_of(newest.name)}, which is later than {step}; "
            "resume from it, or save to another directory"
        )


def refuse_renamed(path: Path) -> None:
    """Raise FileExistsError if the name of the checkpoint `path` has a later step than its contents."""
    with suppress(DamagedCheckpoint):
        if (step := read_manifest(path).step) < step_of(path.name):
            raise FileExistsError(f"{path} was renamed, and holds step {step}; rename it to {directory_name(step)}")


def replace_metadata(fence: Fence, path: Path, manifest: Manifest, metadata: dict[str, Any]) -> None:
    """Atomically give the committed checkpoint `path` other metadata. Raises `FencedOut` or `OSError`."""
    text = replace(manifest, facts=metadata).to_json()
    fence.run(lambda: write_text(path / MANIFEST, text, parents=False))


def _unused(fence: Fence, name: str) -> Path:
    """Return an unused path for the temporary directory of the checkpoint `name`.

    The usual path may be taken, because an interrupted save of the same step may still be writing to it.
    """
    suffix = draft_suffix(fence.token)
    drafts = (fence.directory / f"{name}{again}{suffix}" for again in chain([""], (f".{n}" for n in count(2))))
    return next(draft for draft in drafts if not exists(draft))


def commit(fence: Fence, draft: Path, manifest: Manifest, superseded: Sequence[Path] = ()) -> Path:
    """Commit a checkpoint: write its manifest, and atomically rename its temporary directory `draft` to step-N.

    The data files in `draft` must already be fsynced. Returns the new path. An earlier job's `superseded` checkpoints
    are set aside as late as possible, so that a kill leaves one job's checkpoint to resume from.

    Raises:
        FencedOut: Another job has taken over the checkpoint directory. Nothing was committed.
        OSError: The manifest cannot be written, or the rename fails.
    """
    final = fence.directory / directory_name(manifest.step)
    write_text(draft / MANIFEST, manifest.to_json(), parents=False)
    patiently(partial(fsync, draft))
    if final in superseded:
        set_aside(fence, final, SUPERSEDED)
    _rename(fence, draft, final, commits=True)
    for path in superseded:
        if path != final:
            set_aside(fence, path, SUPERSEDED)
    patiently(partial(fsync, fence.directory))
    if superseded:
        logger.warning(
            "hpcdist: warning: an earlier job committed %s after this one had started; set aside as %s",
            ", ".join(path.name for path in superseded),
            fence.directory / f"step-*.{SUPERSEDED}-{fence.token}",
        )
    return final


def _rename(fence: Fence, old: Path, new: Path, commits: bool = False) -> None:
    """Rename an entry of the checkpoint directory. A server may carry out a rename whose reply is then lost."""
    was_tried = False

    def rename() -> None:
        nonlocal was_tried
        if was_tried and {old.name, new.name}.intersection(os.listdir(fence.directory)) == {new.name}:
            return
        if commits:
            _refuse_to_replace(new)
        was_tried = True
        os.rename(old, new)

    fence.run(rename, writes=commits)


def _refuse_to_replace(final: Path) -> None:
    if exists(final):
        advice = "to go back, move the later checkpoints away, or save to another directory"
        raise FileExistsError(f"{final} already exists; a committed checkpoint is never overwritten; {advice}")


def prune(fence: Fence, keep: int) -> list[Path]:
    """Remove all but the newest `keep` checkpoints, and return the removed paths.

    The caller must know that a kept checkpoint is intact, because it has just written or verified it.
    """
    whole = [path for path in committed(fence.directory) if path not in fence.spared]
    old = discard(fence, [path for path in whole[:-keep] if is_dir(path)])
    for stale in matching(fence.directory, f"step-*{draft_suffix(fence.token)}"):
        if whole and step_of(stale.name) <= step_of(whole[-1].name):  # later drafts are still being written
            _delete(stale)
    return old


def make_room(fence: Fence, keep: int, restored: Path) -> None:
    """Prune ahead of a save, if the checkpoint that was `restored`, and so verified, is the directory's newest."""
    whole = committed(fence.directory)
    if len(whole) > keep and resolved(whole[-1]) == resolved(restored):
        prune(fence, keep)


def discard(fence: Fence, paths: Iterable[Path]) -> list[Path]:
    """Remove committed or unfinished checkpoints, and return those that are gone. The others stay whole."""
    renamed = {}
    for path in paths:
        new = _unused(fence, path.name.partition(".")[0])
        try:
            if not may_write(path):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
            _rename(fence, path, new)
            renamed[path] = new
        except FileNotFoundError:  # the job that was writing it has removed it
            pass
        except PermissionError as error:
            _warn_of_unremovable(path, error.strerror)
    if renamed:  # otherwise a power failure could restore a committed name without its files
        patiently(partial(fsync, fence.directory))
    return [path for path, new in renamed.items() if _delete(new)]


def _delete(path: Path) -> bool:
    """Delete a file, or a directory that has no committed name, and return whether that succeeded."""
    try:
        patiently(
            lambda: shutil.rmtree(path) if is_dir(path) and not path.is_symlink() else path.unlink(missing_ok=True)
        )
    except OSError as error:  # NFS keeps the files that are still open, and the next prune tries again
        if error.errno != errno.ENOENT:  # the job that was writing it is removing it too
            _warn_of_unremovable(path, error.strerror)
        return False
    return True


def _warn_of_unremovable(path: Path, why: str | None) -> None:
    log_once(logger, f"hpcdist: {path} cannot be removed, and keeps its space: {why}", key=path)


def leftovers(directory: Path, token: str = "") -> list[Path]:
    """Return the unfinished checkpoints and temporary files in a checkpoint directory.

    Unfinished checkpoints of the job with ID `token` are excluded.
    """
    drafts = [path for path in matching(directory, "step-*.tmp-*") if not path.name.endswith(draft_suffix(token))]
    return [*drafts, *drafts_of(directory / OWNER)]


def remove_leftovers(fence: Fence) -> list[Path]:
    """Remove the unfinished checkpoints that earlier jobs left in the checkpoint directory, and return their paths."""
    found = leftovers(fence.directory, fence.token)
    drafts = [path for path in found if is_dir(path)]
    return [*discard(fence, drafts), *(path for path in found if path not in drafts and _delete(path))]


def set_aside(fence: Fence, path: Path, why: str = "damaged") -> Path:
    """Rename a damaged or superseded checkpoint so that its step can be saved again, and return the new path."""
    aside = path.with_name(f"{path.name}.{why}-{fence.token}")
    _rename(fence, path, aside)
    return aside
