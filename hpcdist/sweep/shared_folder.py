"""Keep apart the files of studies that run in one folder at the same time, as the tasks of a job array do."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path

from hpcdist.checkpoint.fence import acquired
from hpcdist.util.atomic_files import opened
from hpcdist.util.storage import make_folder


@contextmanager
def job_label(folder: Path) -> Iterator[str]:
    """Create `folder`, and reserve a label that no other running job has there: "", or else "job-2" and so on."""
    make_folder(folder)
    for number in count(1):
        with ExitStack() as held:
            if _reserve(folder / f".job-{number}.lock", held):
                yield f"job-{number}" if number > 1 else ""
                return


def _reserve(path: Path, held: ExitStack) -> bool:
    """Try to own the lock file `path` until `held` closes. That of a killed job is free, if locks can show that."""
    try:
        descriptor = held.enter_context(opened(path, os.O_RDWR | os.O_CREAT | os.O_EXCL))
        is_new = True
    except FileExistsError:
        try:
            descriptor = held.enter_context(opened(path, os.O_RDWR))
        except (FileNotFoundError, PermissionError):
            return False
        is_new = False
    try:
        is_free = acquired(descriptor, path.parent) and os.fstat(descriptor).st_nlink > 0
    except OSError:  # the file system has no locks
        is_free = is_new
    if is_free:
        held.callback(path.unlink, missing_ok=True)
    return is_free
