"""Paths that keep their meaning when the user's code changes the working directory.

Such a path is printed, compared and stored as it was given, and only the system gets its absolute name. A pickled one
leaves its folder behind, because nodes may mount that folder under other names. `Path(path)` and `str(path)` do too.
"""

from __future__ import annotations

import os
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path, PosixPath
from typing import Any, ClassVar, Self

PACKAGE = str(Path(__file__).parents[1])  # the folder of hpcdist itself

_prefixes: set[str] = set()  # of the absolute names; no `Path` has their "/./"
_identities: dict[str, os.stat_result] = {}  # of the folders at which paths start


class GivenPath(PosixPath):
    """A path from a command's arguments or settings. It starts at the folder in which this rank began the command."""

    folder: ClassVar[str] = ""
    is_public: ClassVar[bool] = False

    def __fspath__(self) -> str:
        if self.is_absolute() or not self.folder or (self.is_public and self.folder == _working_folder()):
            return str(self)
        _prefixes.add(prefix := os.path.join(_present_name(self.folder), ".", ""))
        return prefix + str(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return GivenPath if self.folder == GivenPath.folder else Path, (str(self),)

    def absolute(self) -> Self:
        """See `Path`."""
        return type(self)(Path(self.folder, self).absolute())

    def iterdir(self) -> Generator[Self]:
        """See `Path`, which does not call `__fspath__` here since Python 3.13."""
        return (self / name for name in os.listdir(self))


def _working_folder() -> str:
    """Return the working directory, or "" if no absolute name leads to it."""
    with suppress(FileNotFoundError):
        if os.access(folder := os.getcwd(), os.X_OK):
            return folder
    return ""


def _starting_folder() -> str:
    """Return `_working_folder`, and note its identity for `_present_name`."""
    if folder := _working_folder():
        with suppress(OSError):
            _identities[folder] = os.stat(folder)
    return folder


def _present_name(folder: str) -> str:
    """Return `folder`, or the working directory if it is that folder, which has been renamed."""
    with suppress(OSError, KeyError):
        if (present := os.getcwd()) != folder and os.path.samestat(os.stat("."), _identities[folder]):
            return present
    return folder


@contextmanager
def running_command() -> Iterator[None]:
    """Make each `GivenPath` start at the present working directory, unless an outer block has chosen one."""
    outer = GivenPath.folder
    GivenPath.folder = outer or _starting_folder()
    try:
        yield
    finally:
        GivenPath.folder = outer


def anchored(path: Path | str, like: Path | None = None, is_public: bool = False) -> Path:
    """Tie a relative `path` to a folder: the one that it has, that of `like`, or else the working directory.

    With `is_public`, the result is for the user's program: `os.fspath` leaves it relative while that means the same.
    """
    if Path(path).is_absolute():
        return Path(path)
    folders = (each.folder for each in (path, like) if isinstance(each, GivenPath) and each.folder)
    return _class_for(next(folders, None) or _starting_folder(), is_public)(path)


@cache
def _class_for(folder: str, is_public: bool) -> type[Path]:
    """Return a class, because that is all that pathlib passes on to a derived path. Its name shows in `repr`."""
    return type("PosixPath", (GivenPath,), {"folder": folder, "is_public": is_public}) if folder else Path


def named_file(name: str | os.PathLike[str]) -> Path:
    """Return the file that a command was given, or else the one that the user's code has named in its own folder."""
    path = GivenPath(name)
    has_moved = path.folder not in ("", _working_folder())
    return Path(name) if has_moved and not os.path.exists(path) and os.path.exists(name) else path


def as_given(text: str) -> str:
    """Return a file name or a message of the system or of HDF5, with each anchored path in it as it was given."""
    for prefix in sorted(_prefixes, key=len, reverse=True):
        text = text.replace(prefix, "")
    return text
