"""Read past a client's caches of file names and attributes.

A host that lists a folder while another host writes a file there may keep the unfinished file's size for a minute.
"""

from __future__ import annotations

import ctypes
import os
from pathlib import Path

from hpcdist.util.storage import NO_SPACE, TRANSIENT

AT_FDCWD = -100
AT_STATX_FORCE_SYNC = 0x2000
STATX_SIZE = 0x200
STATX_BYTES = 256  # of struct statx


def refresh(path: Path) -> None:
    """Make this host fetch a file's size from the server, if the system has statx (Linux 4.11, glibc 2.28).

    Raises:
        OSError: The storage has an outage. Other errors are left to the caller's next access.
    """
    statx = getattr(ctypes.CDLL(None, use_errno=True), "statx", None)
    result = ctypes.create_string_buffer(STATX_BYTES)
    if statx and statx(AT_FDCWD, os.fsencode(path), AT_STATX_FORCE_SYNC, STATX_SIZE, result):
        number = ctypes.get_errno()
        if number in TRANSIENT:
            raise OSError(number, os.strerror(number), str(path))


def refresh_name(path: Path) -> None:
    """Make this host look a name up again, because another host may have replaced the file.

    Linux does so for the target of a new link. The link itself always fails, since its source is a folder.

    Raises:
        OSError: The storage has an outage.
    """
    try:
        os.listdir(path.parent)  # for GlusterFS, whose client has another cache outside the kernel
        os.link(os.path.join(path.parent, "."), path)  # without the dot, a symbolic link to the folder would be linked
    except OSError as error:
        if error.errno in TRANSIENT - NO_SPACE:
            raise


def confirmed_size(path: Path, expected: int) -> int:
    """Return a file's size. Ask the server only if the cached size is not the `expected` one."""
    if path.stat().st_size == expected:
        return expected
    refresh(path)
    return path.stat().st_size
