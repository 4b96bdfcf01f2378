"""Make the changes on disk that a decision calls for. Nothing is deleted. Call this on one rank.

A best checkpoint whose score cannot be compared with new ones moves into `best/previous-N`.

Checkpoints outside `--out` move into `previous-N` of their own directory, so they never leave their file system.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from hpcdist.checkpoint import Fence
from hpcdist.checkpoint.writer import set_aside
from hpcdist.train.output.record import RECORD, RESULT
from hpcdist.train.output.results import DECISIONS, FIGURE, LOG, SETTINGS, STOPPED, SUMMARY
from hpcdist.train.resuming.situation import LaunchSituation, Start, StoredRun
from hpcdist.train.settings.config import BEST, CHECKPOINTS, TENSORBOARD
from hpcdist.util.atomic_files import copy_into, fsync, numbered_folders
from hpcdist.util.paths import GivenPath
from hpcdist.util.storage import exists, is_file, matching, patiently, resolved

# A folder holds a run as long as it has the log or the summary, so a launch after a kill moves the rest.
MOVED = (BEST, TENSORBOARD, DECISIONS, "profile.json", "profile.png", FIGURE, STOPPED, LOG, SUMMARY)
COPIED = (SETTINGS, RECORD)
REPLACED = (SETTINGS, LOG, FIGURE, STOPPED, SUMMARY)  # by each new run


def apply(situation: LaunchSituation, start: Start, fence: Fence | None) -> Start:
    """Move aside what is in the way of `start`, and return it with notes on that. Without `fence`, only describe it."""
    notes = []
    if fence:
        for path in start.damaged:
            set_aside(fence, path)
    if start.moves_run:
        run = situation.run
        assert run
        folder = _folder_for(run)
        notes.append(f"the earlier run in {run.out} {'was' if fence else 'would be'} moved to {folder}")
        if fence:
            fence.run(lambda: _move_run(run, folder, situation.directory.place))
    if foreign := _foreign_files(situation, start):
        folder = numbered_folders(foreign[0].parent)[-1]
        names = ", ".join(path.name for path in foreign)
        notes.append(f"the run replaces {names}; a copy {'was' if fence else 'would be'} made in {folder}")
        if fence:
            fence.run(lambda: copy_into(folder, foreign))
    if start.clears_directory:
        folder = numbered_folders(situation.directory.path)[-1]
        notes.append(f"the checkpoints of a finished run {'were' if fence else 'would be'} moved to {folder}")
        if fence:
            fence.run(lambda: _move_checkpoints(situation.directory.path, folder))
    return replace(start, notes=start.notes + notes)


def _foreign_files(situation: LaunchSituation, start: Start) -> list[Path]:
    """Return the files in `--out` that the launch would replace, if no run has written them."""
    out = GivenPath(start.config.out)
    if start.moves_run or start.finished or situation.directory.names or exists(out / RECORD):
        return []
    return [out / name for name in REPLACED if is_file(out / name)]


def _folder_for(run: StoredRun) -> Path:
    """Return a new numbered folder, or the one into which a killed launch has begun to move `run`."""
    *used, unused = numbered_folders(run.out)
    if not used or any(exists(used[-1] / name) and exists(run.out / name) for name in MOVED):
        return unused
    is_begun = all(_content(used[-1] / name) == _content(run.out / name) for name in COPIED)
    return used[-1] if is_begun else unused


def _content(path: Path) -> bytes | None:
    return patiently(path.read_bytes) if is_file(path) else None


def _move_run(run: StoredRun, folder: Path, claimed: Path) -> None:
    """Move `run` into `folder`, with its checkpoints if they are in its `--out` or in the directory `claimed`."""
    folder.mkdir(parents=True, exist_ok=True)
    for name in COPIED:
        if exists(run.out / name):
            shutil.copy2(run.out / name, folder)
            fsync(folder / name)
    if run.owns(run.directory) and run.directory.place in (claimed, resolved(run.out / CHECKPOINTS)):
        _move_checkpoints(run.directory.path, _place_for_checkpoints(run, folder / CHECKPOINTS))
    if not os.path.lexists(folder / CHECKPOINTS):
        (folder / CHECKPOINTS).mkdir()
    for name in MOVED:
        if exists(run.out / name):
            (run.out / name).rename(folder / name)
    (run.out / RECORD).unlink(missing_ok=True)
    fsync(folder)
    fsync(run.out)


def _place_for_checkpoints(run: StoredRun, usual: Path) -> Path:
    """Return where the checkpoints of `run` move. If they are outside its `--out`, `usual` becomes a link to that."""
    place = run.directory.place
    is_inside = place.is_relative_to(resolved(run.out)) and not os.path.ismount(place)
    if is_inside and place.stat().st_dev == run.out.stat().st_dev:
        return usual
    if usual.is_symlink():  # a killed launch has begun the move
        return resolved(usual)
    folder = numbered_folders(place)[-1]
    with suppress(OSError):  # without the link, the run still finds them by its ID
        usual.symlink_to(folder)
    return folder


def _move_checkpoints(directory: Path, folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    if exists(directory / RESULT):
        shutil.copy2(directory / RESULT, folder)
    for path in matching(directory, "step-*"):
        path.rename(folder / path.name)
    (directory / RESULT).unlink(missing_ok=True)
    fsync(folder)
    fsync(directory)
