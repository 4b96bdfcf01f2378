"""The user's private cache directory, and the check that no other user could have written a cached file."""

from __future__ import annotations

import atexit
import errno
import logging
import os
import shutil
import stat
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from pathlib import Path

from hpcdist.util.atomic_files import new_draft
from hpcdist.util.attribute_cache import refresh_name
from hpcdist.util.launcher_variables import world_rank
from hpcdist.util.storage import NO_SPACE, TRANSIENT, is_file, make_folder, matching, patiently, poll_intervals, retried

logger = logging.getLogger(__name__)

WRITABLE_BY_OTHERS = stat.S_IWGRP | stat.S_IWOTH
OF_OTHERS = stat.S_IRWXG | stat.S_IRWXO
CUPY_CACHE = "CUPY_CACHE_DIR"
LOCK_TIMEOUT = 10.0  # seconds; a lock covers one rename, and a killed job leaves it behind
_substitute: ContextVar[Path | None] = ContextVar("substitute_cache", default=None)


def user_cache(environment: Mapping[str, str] = os.environ) -> Path:
    """Return `$XDG_CACHE_HOME/hpcdist`, or `~/.cache/hpcdist` by default. The directory may not exist yet.

    Raises:
        OSError: If the user has no home directory, for example in a container without a passwd entry.
    """
    chosen = environment.get("XDG_CACHE_HOME")
    try:
        return Path(chosen or Path.home() / ".cache") / "hpcdist"
    except RuntimeError:
        advice = "the current user has no home directory; set HOME or XDG_CACHE_HOME to a writable directory"
        raise OSError(errno.ENOENT, advice) from None


def cupy_cache(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variable that moves CuPy's compiled kernels, if it is unset and their usual folder is unwritable."""
    if environment.get(CUPY_CACHE) or not why_unwritable(Path(os.path.expanduser("~/.cupy/kernel_cache"))):
        return {}
    if environment.get("XDG_CACHE_HOME") and not why_unwritable(user_cache(environment) / "cupy"):
        folder = user_cache(environment) / "cupy"
    else:
        folder = Path(tempfile.gettempdir(), f"hpcdist-cupy-{os.geteuid()}")
        with suppress(FileExistsError):
            folder.mkdir(stat.S_IRWXU)
        if not is_trusted(folder.lstat()):  # CuPy runs what it finds there
            folder = Path(tempfile.mkdtemp(prefix="hpcdist-cupy-"))
    if world_rank(environment) == 0:
        logger.warning("hpcdist: cannot write ~/.cupy, so GPU kernels are cached in %s; see %s", folder, CUPY_CACHE)
    return {CUPY_CACHE: str(folder)}


@retried
def is_trusted(status: os.stat_result) -> bool:
    """Return whether only this user, root or the owner of the installation can write to a file or directory."""
    owners = (os.geteuid(), 0, os.stat(__file__).st_uid)
    return status.st_uid in owners and not status.st_mode & WRITABLE_BY_OTHERS


def protect(path: Path) -> None:
    """Remove all permissions of other users from a file or directory, if this user owns it."""
    with suppress(OSError):  # on a file system without permissions, the file is simply not used again
        status = patiently(path.stat)
        if status.st_uid == os.geteuid() and status.st_mode & OF_OTHERS:
            patiently(lambda: path.chmod(stat.S_IMODE(status.st_mode) & ~OF_OTHERS))


def protect_cache(folder: Path) -> None:
    """Make a cache folder private, with the data sets that earlier releases have left readable in it."""
    with suppress(OSError):
        if (status := _status(folder)) and status.st_mode & OF_OTHERS:
            for path in (*matching(folder, "*.h5"), folder):
                protect(path)


@retried
def _status(path: Path, follow_symlinks: bool = True) -> os.stat_result | None:
    try:
        return path.stat(follow_symlinks=follow_symlinks)
    except (FileNotFoundError, NotADirectoryError):
        return None


def cached_file(path: Path, make: Callable[[Path], object], is_intact: Callable[[Path], object] = is_file) -> Path:
    """Return `path`, after creating it if it is missing, is damaged, or another user could have written it.

    `make` writes the file that it is given. If several jobs do so at once, the first to finish wins, because replacing
    a file on NFS breaks the handles of its readers. The file and its folder are made private, also if they exist.
    """

    def is_usable() -> bool:
        status = _status(path)
        return bool(status and is_trusted(status) and is_intact(path))

    patiently(lambda: make_folder(path.parent))
    protect_cache(path.parent)  # first, because `make` creates its files with the umask
    if is_usable():
        protect(path)
        return path
    if (status := _status(path)) and not is_trusted(status):
        logger.warning("hpcdist: creating %s again, because another user could have written it", path)
    draft = new_draft(path.with_stem(path.stem[:40]))  # `make` may lengthen the name once more
    try:
        patiently(lambda: make(draft))
        protect(draft)
        _publish(draft, path, is_usable)
    finally:
        with suppress(OSError):
            patiently(draft.unlink)
    return path


@retried
def _publish(draft: Path, path: Path, is_usable: Callable[[], bool]) -> None:
    """Give `draft` the name `path`, unless a usable file has that name."""
    with suppress(OSError):  # the name is taken, or the file system has no hard links
        return os.link(draft, path)
    lock = path.with_name(f".{path.name}.lock")  # a folder, because some file systems have no locks either
    deadline = time.monotonic() + LOCK_TIMEOUT
    pauses = poll_intervals()
    while time.monotonic() < deadline:
        with suppress(FileExistsError):
            lock.mkdir()
            break
        time.sleep(next(pauses))
    try:
        refresh_name(path)
        if not is_usable():
            os.replace(draft, path)
    finally:
        with suppress(OSError):
            lock.rmdir()


def in_cache(name: str, make: Callable[[Path], object]) -> Path:
    """Return the `cached_file` with this name in the user's cache.

    If the file is not there and the cache cannot be written, log a warning and use the folder of `substitute_cache`,
    or else a temporary one that lasts as long as this process.
    """
    try:
        path = user_cache() / name
        status = _status(path)
        if not (status and is_trusted(status)):
            if refusal := why_unwritable(path.parent):
                raise refusal
            if (folder := _status(path.parent)) and folder.st_uid != os.geteuid() and folder.st_mode & OF_OTHERS:
                raise PermissionError(errno.EACCES, "it belongs to another user, so it cannot be made private")
    except OSError as error:
        path = _other_cache(_substitute.get(), Path.cwd(), error.strerror) / name
    return cached_file(path, make)


@contextmanager
def substitute_cache(folder: Path | None) -> Iterator[None]:
    """Make `in_cache` use `folder` within the block, if the user's cache cannot be written."""
    token = _substitute.set(folder)
    try:
        yield
    finally:
        _substitute.reset(token)


@retried
def why_unwritable(folder: Path) -> OSError | None:
    """Return the error of a trial write for `folder`, if any. Wait for the end of an outage, but not for free space."""
    try:
        existing = next(path for path in (folder, *folder.absolute().parents) if _status(path, follow_symlinks=False))
        with tempfile.TemporaryFile(dir=existing) as file:
            file.write(b"\0")  # a full quota still allows an empty file
    except OSError as error:
        if error.errno in TRANSIENT - NO_SPACE:
            raise
        return error
    return None


@cache
@retried
def _other_cache(folder: Path | None, working_directory: Path, reason: str | None) -> Path:
    if folder is None:
        # Other nodes are more likely to see the working directory than /tmp.
        parent = working_directory if os.access(working_directory, os.W_OK) else None
        folder = Path(tempfile.mkdtemp(prefix=".hpcdist-cache-", dir=parent))
        atexit.register(shutil.rmtree, folder, ignore_errors=True)
    logger.warning("hpcdist: cannot write the user's cache (%s), so %s is used; see XDG_CACHE_HOME", reason, folder)
    return folder
