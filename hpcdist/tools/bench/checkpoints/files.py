"""Raw file I/O, the baseline of the checkpoint benchmark, and control of the page cache.

The page cache distorts both read and write times. Reading a file that was just written measures the cache, not the file
system. Writing needs free pages for the cache, but a virtual machine may return idle memory to its host within a
second. Getting those pages back is slower than writing to disk.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import tempfile
from collections.abc import Mapping
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from hpcdist.util.atomic_files import opened

BLOCK = 64 << 20  # bytes per read or write system call


def prefault_page_cache(folder: Path, nbytes: int) -> None:
    """Fault in `nbytes` of page cache and free it again, so that a timed write need not wait for memory.

    This reads a temporary sparse file in `folder` and then deletes it.

    Allocating process memory would not work: the kernel does not reuse those pages for the page cache first.
    """
    block = memoryview(bytearray(BLOCK))
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        file.truncate(nbytes)
        while file.readinto(block):
            pass


def drop(folder: Path) -> None:
    """Evict the files under `folder` from the page cache. They must already be synced. Needs no privileges."""
    for path in _files(folder):
        with opened(path) as descriptor:
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)


def cached(folder: Path) -> float:
    """Return the fraction of the data under `folder` that is in this node's page cache.

    The current user must own the files, or the kernel does not report their cached pages.
    """
    found = [_pages(path) for path in _files(folder)]
    return sum(there for there, _ in found) / max(1, sum(pages for _, pages in found))


def _files(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if path.is_file() and path.stat().st_size]


def _pages(path: Path) -> tuple[int, int]:
    """Return (cached pages, total pages) of a file."""
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
        there = np.zeros(-(-len(mapped) // mmap.PAGESIZE), np.uint8)
        begin = np.frombuffer(mapped, np.uint8)
        address = ctypes.c_void_p(begin.ctypes.data)
        failed = _mincore(address, ctypes.c_size_t(len(mapped)), ctypes.c_void_p(there.ctypes.data))
        del begin  # the mapping cannot be closed while this view exists
    if failed:
        raise OSError(ctypes.get_errno(), "mincore could not query the page cache for this file", str(path))
    return int((there & 1).sum()), len(there)


_mincore = ctypes.CDLL(None, use_errno=True).mincore


def write(path: Path, arrays: Mapping[str, NDArray], part: int, parts: int) -> None:
    """Write one writer's share of `arrays` to the new file `path`, and fsync it.

    Each array is split into `parts` equal slices, and the slice with index `part` is written.
    """
    with opened(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as descriptor:
        for values in arrays.values():
            left = np.array_split(values, parts)[part].view(np.uint8).data
            while left:
                left = left[os.write(descriptor, left[:BLOCK]) :]
        os.fsync(descriptor)


def read(path: Path, buffer: memoryview) -> int:
    """Read a whole file block by block into the reused `buffer`, and return the number of bytes read."""
    done = 0
    with opened(path) as descriptor:
        while got := os.readv(descriptor, [buffer]):
            done += got
    return done


def size(folder: Path) -> tuple[int, int]:
    """Return the number of files under `folder` and their disk usage in bytes, excluding holes."""
    files = [512 * path.stat().st_blocks for path in folder.rglob("*") if path.is_file()]
    return len(files), sum(files)
