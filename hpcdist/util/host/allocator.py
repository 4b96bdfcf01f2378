"""Control when glibc's allocator returns memory to the system. With another C library, these functions do nothing."""

from __future__ import annotations

import ctypes

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3  # parameters of mallopt
LARGEST_CACHED, MOST_CACHED = 32 << 20, 1 << 30  # bytes of one block (glibc's limit), and of free memory in the heap


def keep_freed_memory() -> None:
    """Make this process reuse freed blocks instead of returning them.

    A training step allocates and frees the same arrays each time. By default glibc returns them at the end of every
    step, and the page faults of the next one take a quarter of its time.
    """
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(M_MMAP_THRESHOLD, LARGEST_CACHED)
        mallopt(M_TRIM_THRESHOLD, MOST_CACHED)


def return_freed_memory() -> None:
    """Return all free memory of the heap to the system."""
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(ctypes.c_size_t(0))
