"""Open HDF5 files for reading, whether or not the program has them open in its own h5py."""

from __future__ import annotations

import fcntl
import os
from contextlib import suppress
from pathlib import Path

import h5py

CACHE_SLOTS = 100_003  # a prime well above the number of cached chunks, because two in one slot evict each other
# Older versions open linked files with the default locking, and read fill values if they are open with another.
PASSES_LOCKING_ON = h5py.version.hdf5_version_tuple >= (1, 14, 4)


def open_hdf5(path: Path, cache: int = 0) -> h5py.File:
    """Open an HDF5 file read-only, and hold no lock on it: it does not change, and some file systems cannot lock.

    HDF5 shares a file among all opens of a process that use one driver, and refuses those with other flags. The `log`
    driver is the default one plus a log, which stays off, so the program's own opens never meet this one.

    Args:
        path: The file.
        cache: Bytes of decompressed chunks to cache per array; 0 for HDF5's default.
    """
    access = h5py.h5p.create(h5py.h5p.FILE_ACCESS)
    access.set_fapl_log(b"", 0, 0)
    access.set_sieve_buf_size(0)  # or HDF5 reads 64 KiB for each scattered sample
    if cache:
        access.set_cache(0, CACHE_SLOTS, cache, 0)
    if not PASSES_LOCKING_ON:
        with suppress(OSError):  # any error but one of the lock recurs below
            file = h5py.File(h5py.h5f.open(os.fsencode(path), h5py.h5f.ACC_RDONLY, access))
            with suppress(OSError):
                fcntl.flock(file.id.get_vfd_handle(), fcntl.LOCK_UN)
            return file
    access.set_file_locking(False, False)
    return h5py.File(h5py.h5f.open(os.fsencode(path), h5py.h5f.ACC_RDONLY, access))
