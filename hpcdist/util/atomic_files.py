"""Replace files without a loss: write a temporary file, fsync it, then rename it over the destination.

Files that a new run or study would replace are kept in numbered folders.
"""

from __future__ import annotations

import io
import os
import re
import shutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from hpcdist.util.storage import exists, make_folder, matching, retried

PREVIOUS = "previous-"  # the prefix of the numbered folders
DIGITS = 12  # random hex digits in the name of a temporary file
_FORMULA = re.compile(r"\s*[=+@-]|[\t\r]")  # the start of a cell that a spreadsheet evaluates
_LEFT_BEHIND: dict[Path, Path] = {}  # by destination, the temporary file that an outage kept from being removed


@contextmanager
def opened(path: Path, flags: int = os.O_RDONLY, mode: int = 0o666) -> Iterator[int]:
    """Open a file descriptor with `os.open` and close it when the block exits."""
    descriptor = os.open(path, flags, mode)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def fsync(path: Path) -> None:
    """Flush the file or directory `path` to stable storage, so that it survives a power failure."""
    with opened(path) as descriptor:
        os.fsync(descriptor)


@contextmanager
def replacing(path: Path, parents: bool = True) -> Iterator[Path]:
    """Yield a temporary path to write to, and atomically rename it to `path` when the block succeeds.

    The new file is flushed to stable storage. If the block raises, `path` is unchanged and the temporary file is
    removed. A process that still has the old file open keeps using the old file and cannot modify the new one.

    Args:
        path: Destination file.
        parents: Whether to create missing parent directories.
    """
    if parents:
        make_folder(path.parent)
    if earlier := _LEFT_BEHIND.get(path):
        earlier.unlink(missing_ok=True)
        _LEFT_BEHIND.pop(path, None)
    draft = new_draft(path)
    try:
        yield draft
        fsync(draft)
        os.replace(draft, path)
    except BaseException:
        try:
            draft.unlink(missing_ok=True)
        except OSError:
            _LEFT_BEHIND[path] = draft
        raise
    fsync(path.parent)


def new_draft(path: Path) -> Path:
    """Return a random temporary name for `path`. The suffix stays last, since Matplotlib chooses the format by it."""
    return path.with_name(f".{path.stem}.{os.urandom(DIGITS // 2).hex()}{path.suffix}")


def drafts_of(path: Path) -> list[Path]:
    """Return the temporary files left behind by processes that were killed while replacing `path`."""
    return matching(path.parent, f".{path.stem}.{'[0-9a-f]' * DIGITS}{path.suffix}")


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


@retried
def write_text(path: Path, text: str, parents: bool = True) -> None:
    """Write `text` to `path` as UTF-8, atomically and durably; see `replacing`."""
    with replacing(path, parents) as draft:
        draft.write_text(text, encoding="utf-8")


def write_csv(path: Path, names: Sequence[str], rows: Iterable[Mapping[str, Any]]) -> None:
    """Write `rows` to `path` as CSV with the header `names`, atomically and durably.

    Text that a spreadsheet would run as a formula gets a leading apostrophe. Numbers are written unchanged.
    """
    import csv

    text = io.StringIO()
    writer = csv.DictWriter(text, names, lineterminator="\n")
    writer.writeheader()
    writer.writerows({name: _cell(value) for name, value in row.items()} for row in rows)
    write_text(path, text.getvalue())


def _cell(value: Any) -> Any:
    if not isinstance(value, str):
        return value
    text = value.replace("\r\n", "\n").replace("\r", "\n")  # the writer does not quote a lone carriage return
    return f"'{text}" if _FORMULA.match(value) else text
