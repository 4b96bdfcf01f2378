"""Files in memory that have no name, so that no kill can leave one behind."""

from __future__ import annotations

import ctypes
import errno
import os

CLOSE_ON_EXEC = 1  # MFD_CLOEXEC

_libc = ctypes.CDLL(None, use_errno=True)


def create_anonymous(label: str) -> int:
    """Return the descriptor of a new, empty file, or raise `OSError`. `label` shows in /proc.

    A Python that was built against an old C library, as conda-forge's is, lacks `os.memfd_create`.
    """
    create = getattr(_libc, "memfd_create", None)
    if create is None:
        raise OSError(errno.ENOSYS, "the C library has no memfd_create")
    descriptor: int = create(label.encode(), CLOSE_ON_EXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
