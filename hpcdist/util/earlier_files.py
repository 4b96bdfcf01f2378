"""Numbered folders that receive the files which a new run or study would replace."""

from __future__ import annotations

import shutil
from collections.abc import Iterable
from pathlib import Path

from hpcdist.util.atomic_files import fsync
from hpcdist.util.storage import exists

PREVIOUS = "previous-"


def numbered_folders(parent: Path) -> list[Path]:
    """Return the numbered folders in `parent`, up to and including the first one that does not exist."""
    folders = [parent / f"{PREVIOUS}1"]
    while exists(folders[-1]):
        folders.append(parent / f"{PREVIOUS}{len(folders) + 1}")
    return folders


def copy_into(folder: Path, files: Iterable[Path]) -> None:
    """Copy `files` durably into `folder`, which is created if necessary."""
    folder.mkdir(exist_ok=True)
    for path in files:
        shutil.copy2(path, folder)
        fsync(folder / path.name)
    fsync(folder)
