"""The per-user cache directory, and the check that no other user could have written a cached file."""

from __future__ import annotations

import errno
import logging
import os
import stat
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

logger = logging.getLogger(__name__)

WRITABLE_BY_OTHERS = stat.S_IWGRP | stat.S_IWOTH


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


def is_trusted(status: os.stat_result) -> bool:
    """Return whether only this user, root or the owner of the installation can write to a file or directory."""
    owners = (os.geteuid(), 0, os.stat(__file__).st_uid)
    return status.st_uid in owners and not status.st_mode & WRITABLE_BY_OTHERS


def protect(path: Path) -> None:
    """Remove the write permission that the umask may have given other users on a new file or directory."""
    with suppress(OSError):  # on a file system without permissions, the file is simply not used again
        path.chmod(stat.S_IMODE(path.stat().st_mode) & ~WRITABLE_BY_OTHERS)


def cached_file(path: Path, make: Callable[[Path], object]) -> Path:
    """Return `path`, after calling `make(path)` if the file is missing or another user could have written it."""
    if path.exists():
        if is_trusted(path.stat()):
            return path
        logger.warning("hpcdist: creating %s again, because another user could have written it", path)
    make(path)
    protect(path)
    return path
