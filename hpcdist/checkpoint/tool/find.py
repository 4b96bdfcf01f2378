"""Resolve command-line paths to checkpoints, and check that a checkpoint's manifest is consistent."""

from __future__ import annotations

from pathlib import Path

import click

from hpcdist.checkpoint.layout import COMMITTED, MANIFEST
from hpcdist.checkpoint.reader import Checkpoint, DamagedCheckpoint, committed, inspect


def resolve_checkpoint(path: Path) -> Path:
    """Return `path` if it is a checkpoint, or else the newest checkpoint in the directory `path`.

    The newest is returned even if it is damaged, so that the damage is reported instead of hidden by a fallback.

    Raises:
        click.UsageError: `path` neither is nor contains a checkpoint.
    """
    if is_checkpoint(path):
        return path
    return all_below(path)[-1]


def all_below(path: Path) -> list[Path]:
    """Return the committed checkpoints in the directory `path`, oldest first.

    Raises:
        click.UsageError: `path` contains no checkpoints, or is itself a checkpoint.
    """
    if is_checkpoint(path):
        raise click.UsageError(f"{path} is a checkpoint; pass its parent directory to select all checkpoints")
    below = committed(path)
    if not below:
        raise click.UsageError(
            f"{path} is not a checkpoint (no {MANIFEST}) and contains no checkpoints (no step-*){run_hint(path)}"
        )
    return below


def run_hint(path: Path) -> str:
    """Return the end of a message that points from a run's output directory to its checkpoints, or else ""."""
    below = path / "checkpoints"
    return f"; did you mean {below}?" if below.is_dir() and committed(below) else ""


def is_checkpoint(path: Path) -> bool:
    """Return whether `path` is the directory of one checkpoint, including a damaged, unfinished or renamed one."""
    name = path.absolute().name.split(".")[0]
    return (path / MANIFEST).exists() or COMMITTED.fullmatch(name) is not None


def whole(path: Path) -> Checkpoint:
    """Open the checkpoint at `path` and check it against its manifest, without reading array data.

    The file sizes and the step in the directory name must match, and the manifest must list every row of every array.

    Raises:
        DamagedCheckpoint: A check failed. The first problem is reported.
    """
    checkpoint = inspect(path)
    for problem in misnamed(checkpoint):
        raise DamagedCheckpoint(path, problem)
    return checkpoint


def misnamed(checkpoint: Checkpoint) -> list[str]:
    """Return one message if a checkpoint's directory name and manifest disagree on the step, else an empty list."""
    match = COMMITTED.fullmatch(checkpoint.path.absolute().name)
    if match is None or int(match[1]) == checkpoint.step:
        return []
    return [f"the manifest has step {checkpoint.step}, but the directory name has step {int(match[1])}"]
