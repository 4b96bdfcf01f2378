"""Access data files so that an outage of the storage is an `OSError`, and never looks like a missing or damaged file.

`glob` and `h5py.is_hdf5` hide such errors.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import h5py

from hpcdist.util.hdf5_files import open_hdf5
from hpcdist.util.storage import TRANSIENT, error_number, is_file, retried

HDF5_SIGNATURE = b"\x89HDF\r\n\x1a\n"
SMALLEST_USER_BLOCK = 512  # bytes; the signature may follow a block of this size times a power of two


def raise_if_outage(error: BaseException, path: Path) -> None:
    """Raise `OSError` if a transient storage error has caused `error`, however a library has wrapped it."""
    chain: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None and cause not in chain:
        if (number := error_number(cause)) in TRANSIENT:
            raise OSError(number, os.strerror(number), getattr(cause, "filename", None) or str(path)) from error
        chain.append(cause)
        cause = cause.__cause__ or cause.__context__


def below(folder: Path) -> Iterator[Path]:
    """Yield everything in `folder` and its permitted subfolders, without following links."""
    with suppress(PermissionError):
        for path in folder.iterdir():
            yield path
            if stat.S_ISDIR(path.lstat().st_mode):
                yield from below(path)


@retried
def is_hdf5(path: Path) -> bool:
    """Return whether `path` is an HDF5 file."""
    if not is_file(path):
        return False
    offset = 0
    with open(path, "rb", buffering=0) as file:
        while start := os.pread(file.fileno(), len(HDF5_SIGNATURE), offset):
            if start == HDF5_SIGNATURE:
                return True
            offset = max(SMALLEST_USER_BLOCK, 2 * offset)
    return False


def open_file(path: Path, cache: int = 0) -> h5py.File:
    """Act like `open_hdf5`. Unlike HDF5's own error, the message of an `OSError` always names the file."""
    try:
        return open_hdf5(path, cache)
    except OSError as error:
        raise_if_outage(error, path)
        raise OSError(f"{path} cannot be read as an HDF5 file: {error}") from error


def close_file(file: h5py.File) -> None:
    """Close a read-only HDF5 file, even during an outage."""
    if file and file.id.get_access_plist().get_driver() == h5py.h5fd.LOG and h5py.h5f.get_obj_count(file.id, h5py.h5f.OBJ_FILE) == 1:
        # HDF5 keeps a half-closed file if `close` fails. `dup2` closes the descriptor and ignores errors.
        with open(os.devnull, "rb") as null:
            os.dup2(null.fileno(), file.id.get_vfd_handle(), inheritable=False)
    file.close()
