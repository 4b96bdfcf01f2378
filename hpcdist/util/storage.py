"""Retry file operations while a shared file system recovers.

`os.path`, `glob` and, depending on Python's version, `pathlib` take an outage for a missing file. Use the functions
here in their place.

Errors such as EIO, ESTALE, a lost connection and a full disk are retried. A call that blocks is waited for. If deleting
a checkpoint, or writing TensorBoard events, figures or profiles, fails for good, a run only reports that.
"""

from __future__ import annotations

import errno
import logging
import os
import re
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from fnmatch import fnmatchcase
from functools import wraps
from pathlib import Path
from typing import ParamSpec, TypeVar

from hpcdist.util.paths import as_given

logger = logging.getLogger(__name__)

T = TypeVar("T")
P = ParamSpec("P")

VARIABLE = "HPCDIST_STORAGE_TIMEOUT"
TIMEOUT = 60.0  # seconds
FIRST_PAUSE = 0.05  # seconds
LONGEST_PAUSE = 2.0
MIN_POLL_INTERVAL = 0.001
MAX_POLL_INTERVAL = 1.25

NO_SPACE = frozenset((errno.ENOSPC, errno.EDQUOT))  # other jobs may free some
# Clients give these during an outage, a failover or an eviction, and afterwards for the files that were open.
_OUTAGE = (
    "ESTALE EIO EREMOTEIO ETIMEDOUT EAGAIN EINTR ENOTCONN ESHUTDOWN ECONNRESET ECONNABORTED EHOSTDOWN EHOSTUNREACH "
    "ENETDOWN ENETUNREACH ENOLCK ENXIO EBADF EBADFD"
)
TRANSIENT = NO_SPACE | {getattr(errno, name) for name in _OUTAGE.split()}

_IS_RETRYING = ContextVar("an outer call retries", default=False)


def error_number(error: BaseException) -> int:
    """Return the number of the system error behind an exception, or 0. HDF5 gives it only in the message."""
    if isinstance(error, OSError) and error.errno:
        return error.errno
    match = re.search(r"errno = (\d+)", str(error))
    return int(match[1]) if match else 0


def is_transient(error: BaseException) -> bool:
    """Return whether an exception, or one that it was raised from, is an error of the storage that may pass."""
    cause = error.__cause__ or (error.__context__ if error.__suppress_context__ else None)
    if number := error_number(error):
        return number in TRANSIENT
    return cause is not None and cause is not error and is_transient(cause)


def timeout() -> float:
    """Return the seconds for which `patiently` retries.

    Raises:
        ValueError: If HPCDIST_STORAGE_TIMEOUT is invalid.
    """
    text = os.environ.get(VARIABLE)
    if not text:
        return TIMEOUT
    if not re.fullmatch(r"\d+\.?\d*", text):
        raise ValueError(f"{VARIABLE} must be a number of seconds, got {text!r}")
    return float(text)


def patiently(action: Callable[[], T]) -> T:
    """Call `action` until it no longer fails with a transient error, or for `timeout()` seconds after it first did.

    `action` must be safe to repeat. Of nested calls, only the outermost retries.
    """
    if _IS_RETRYING.get():
        return action()
    seconds = timeout()
    deadline = None
    pause = FIRST_PAUSE
    token = _IS_RETRYING.set(True)
    try:
        while True:
            began = time.monotonic()
            try:
                return action()
            except Exception as error:
                if deadline:  # a long attempt, such as an import, may have met a second outage
                    deadline += max(0.0, time.monotonic() - began - seconds / 2)
                if not is_transient(error) or not seconds or (deadline and time.monotonic() > deadline):
                    raise
                if deadline is None:
                    deadline = time.monotonic() + seconds
                    message = " ".join(as_given(str(error)).split())
                    logger.warning("hpcdist: %s; retrying for up to %g s", message, seconds)
            time.sleep(pause)
            pause = min(2 * pause, LONGEST_PAUSE)
    finally:
        _IS_RETRYING.reset(token)


def retried(function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function that is safe to repeat, so that each call runs `patiently`."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        return patiently(lambda: function(*args, **kwargs))

    return call


def poll_intervals() -> Iterator[float]:
    """Yield the seconds between looks at a folder. They soon exceed one, to spare the metadata server."""
    seconds = MIN_POLL_INTERVAL
    while True:
        yield seconds
        seconds = min(2 * seconds, MAX_POLL_INTERVAL)


@retried
def _mode(path: Path) -> int:
    try:
        return path.stat().st_mode
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            raise
        return 0


def exists(path: Path) -> bool:
    """Return whether `path` exists."""
    return bool(_mode(path))


def is_file(path: Path) -> bool:
    """Return whether `path` is a regular file."""
    return stat.S_ISREG(_mode(path))


def is_dir(path: Path) -> bool:
    """Return whether `path` is a folder."""
    return stat.S_ISDIR(_mode(path))


@retried
def may_write(folder: Path) -> bool:
    """Return whether this user may add and remove files in `folder`. `os.access` also says no during an outage."""
    for _ in range(2):
        if os.access(folder, os.W_OK | os.X_OK, effective_ids=os.geteuid() != os.getuid()):
            return True
        with suppress(PermissionError):
            os.listdir(folder)
    return False


@retried
def matching(folder: Path, pattern: str) -> list[Path]:
    """Return the entries of `folder` whose names match a shell pattern, sorted; none if it is missing or closed."""
    try:
        return [folder / name for name in sorted(os.listdir(folder)) if fnmatchcase(name, pattern)]
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return []


@retried
def resolved(path: Path) -> Path:
    """Return the absolute path without symbolic links. It need not exist."""
    try:
        return path.resolve(strict=True)
    except OSError as error:
        if is_transient(error):
            raise
        return path.resolve() if path.name in ("", "..") or path.is_symlink() else resolved(path.parent) / path.name


@retried
def make_folder(path: Path) -> None:
    """Create a folder and its parents, unless they exist."""
    try:
        path.mkdir(parents=True, exist_ok=True)
    except FileExistsError as error:
        try:
            mode = os.lstat(error.filename).st_mode
        except FileNotFoundError:  # another host has just created it, and this one remembers it as missing
            mode = stat.S_IFDIR
        if not stat.S_ISDIR(mode):
            raise
        raise OSError(errno.ESTALE, "it exists, but this host does not see it yet", error.filename) from None


def stamp(status: os.stat_result) -> tuple[int, int, int, int]:
    """Return what changes with a file's contents, as the key of a cache. `cp -p` sets the mtime, but not the ctime."""
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def days_old(path: Path) -> float:
    """Return the days since a file was written, which is what a purge goes by, or 0 if that is unknown."""
    with suppress(OSError):
        return (time.time() - path.stat().st_mtime) / (24 * 3600)
    return 0.0
