"""Create, commit and remove checkpoint directories, safely against a kill at any moment.

A directory with a committed name (step-N) is always complete. It gets that name only after all its files are on
disk, and it is renamed again before its first file is deleted.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from functools import partial
from itertools import chain, count
from pathlib import Path

from hpcdist.checkpoint.fence import OWNER, Fence
from hpcdist.checkpoint.layout import MANIFEST, Manifest, directory_name, draft_suffix, step_of
from hpcdist.checkpoint.reader import committed
from hpcdist.util.atomic_files import drafts_of, fsync, write_text
from hpcdist.util.storage import patiently


def claim(directory: Path) -> Fence:
    """Take ownership of a checkpoint directory, so that earlier jobs cannot commit to it.

    Also remove their unfinished saves.
    """
    fence = Fence(directory)
    patiently(partial(remove_leftovers, fence))
    return fence


def begin(fence: Fence, step: int) -> Path:
    """Create and return the temporary directory in which the checkpoint for `step` is written before its commit.

    Raises:
        ValueError: `step` is negative.
        FencedOut: Another job has taken over the checkpoint directory.
        FileExistsError: A checkpoint of this step or a later one exists.
    """
    final = fence.directory / directory_name(step)
    if step < 0:
        raise ValueError(f"step must be non-negative, got {step}")

    def create() -> Path:
        _refuse_to_replace(final)
        refuse_to_go_back(fence.directory, step)
        draft = _unused(fence, final.name)
        draft.mkdir()
        return draft

    return fence.run(create)


def _unused(fence: Fence, name: str) -> Path:
    """Return an unused path for the temporary directory of the checkpoint `name`.

    The usual path may be taken, because an interrupted save of the same step may still be writing to it.
    """
    suffix = draft_suffix(fence.token)
    drafts = (fence.directory / f"{name}{again}{suffix}" for again in chain([""], (f".{n}" for n in count(2))))
    return next(draft for draft in drafts if not draft.exists())


def commit(fence: Fence, draft: Path, manifest: Manifest) -> Path:
    """Commit a checkpoint: write its manifest, and atomically rename its temporary directory `draft` to step-N.

    The data files in `draft` must already be fsynced. Returns the new path.

    Raises:
        FencedOut: Another job has taken over the checkpoint directory. Nothing was committed.
        OSError: The manifest cannot be written, or the rename fails.
    """
    final = fence.directory / directory_name(manifest.step)
    patiently(partial(write_text, draft / MANIFEST, manifest.to_json(), parents=False))
    patiently(partial(fsync, draft))
    _rename(fence, draft, final, _refuse_to_replace)
    patiently(partial(fsync, fence.directory))
    return final


def _rename(fence: Fence, old: Path, new: Path, check: Callable[[Path], None] = lambda new: None) -> None:
    """Rename an entry of the checkpoint directory. A server may carry out a rename whose reply is then lost."""
    was_tried = False

    def rename() -> None:
        nonlocal was_tried
        if was_tried and {old.name, new.name}.intersection(os.listdir(fence.directory)) == {new.name}:
            return
        check(new)
        was_tried = True
        os.rename(old, new)

    fence.run(rename)


def _refuse_to_replace(final: Path) -> None:
    if final.exists():
        raise FileExistsError(f"{final} already exists; a committed checkpoint is never overwritten")


def refuse_to_go_back(directory: Path, step: int) -> None:
    """Raise `FileExistsError` if the checkpoint directory holds a checkpoint later than `step`.

    A checkpoint saved out of order would be pruned first, and a restart would never resume from it.
    """
    newest = max((step_of(path.name) for path in committed(directory)), default=-1)
    if newest > step:
        raise FileExistsError(
            f"{directory} holds a checkpoint of step {newest}, which is later than {step}; "
            "resume from it, or save to another directory"
        )


def prune(fence: Fence, keep: int) -> list[Path]:
    """Remove all but the newest `keep` checkpoints, and return the removed paths.

    The caller must know that a kept checkpoint is intact, because it has just written or verified it.
    """
    whole = committed(fence.directory)
    old = [path for path in whole[:-keep] if patiently(path.is_dir)]
    for path in old:
        _rename(fence, path, path.with_name(path.name + draft_suffix(fence.token)))
    if old:  # otherwise a power failure could restore a committed name without its files
        patiently(partial(fsync, fence.directory))
    for stale in patiently(lambda: [*fence.directory.glob(f"step-*{draft_suffix(fence.token)}")]):
        if whole and step_of(stale.name) <= step_of(whole[-1].name):  # later drafts are still being written
            shutil.rmtree(stale, ignore_errors=True)  # files still open on NFS are removed by the next prune
    return old


def leftovers(directory: Path, token: str = "") -> list[Path]:
    """Return the unfinished checkpoints and temporary files in a checkpoint directory.

    Unfinished checkpoints of the job with ID `token` are excluded.
    """
    drafts = [path for path in directory.glob("step-*.tmp-*") if not path.name.endswith(draft_suffix(token))]
    return [*drafts, *drafts_of(directory / OWNER)]


def remove_leftovers(fence: Fence) -> list[Path]:
    """Remove the unfinished checkpoints that earlier jobs left in the checkpoint directory, and return their paths."""
    found = leftovers(fence.directory, fence.token)
    for path in found:
        if path.is_dir():
            shutil.rmtree(path, ignore_errors=True)  # a fenced-out writer may still be adding files
        else:
            path.unlink(missing_ok=True)
    return found


def set_aside(fence: Fence, path: Path) -> Path:
    """Rename a damaged checkpoint so that its step can be saved again, and return the new path."""
    aside = path.with_name(f"{path.name}.damaged-{fence.token}")
    _rename(fence, path, aside)
    return aside
