"""Memory layout of a shared-memory bounce buffer, and how an array is split into pieces to pass through it.

A bounce buffer starts with one page for the rank's barrier flag. Three regions ("slots") follow, which are used in
rotation and each hold one piece of the array.
"""

from __future__ import annotations

import mmap

from hpcdist.algorithms.shared import one_shot, two_shot
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.ir import Schedule

SMALL = 4096  # bytes; up to this size every rank reduces the whole array
PIECE = 1 << 18  # bytes per piece of a larger array, chosen to fit in the L2 cache
LINE = 128  # slot alignment in bytes: two cache lines, because CPUs prefetch them in pairs
SLOTS = 3
HEAD = mmap.PAGESIZE  # bytes before the slots


def length_of(nbytes: int) -> int:
    """Return the size in bytes of each of the three data regions of the bounce buffer for an array of `nbytes`.

    The size is the same for all arrays of up to 4 KiB.
    """
    length = SMALL if nbytes <= SMALL else min(nbytes, PIECE)
    return -(-length // LINE) * LINE


def nbytes_for(nbytes: int) -> int:
    """Return the size in bytes of the bounce buffer for an array of `nbytes`."""
    return HEAD + SLOTS * length_of(nbytes)


def pieces_of(nbytes: int) -> int:
    """Return the number of pieces in which an array of `nbytes` passes through a bounce buffer."""
    return max(1, -(-nbytes // length_of(nbytes)))


def schedule(size: int, nbytes: int) -> Schedule:
    """Return the schedule of a bounce-buffer all-reduce on `size` ranks: `one_shot` up to 4 KiB, else `two_shot`."""
    return one_shot(size) if nbytes <= SMALL else two_shot(size, pieces_of(nbytes))


def chunk_map(size: int, nbytes: int, itemsize: int) -> ChunkMap:
    """Return the element range of each chunk in a bounce-buffer all-reduce of `nbytes` on `size` ranks."""
    count, chunks = nbytes // itemsize, schedule(size, nbytes).chunks
    if chunks == 1:
        return ChunkMap(1, count)
    length = length_of(nbytes) // itemsize
    firsts = range(0, count, length)
    starts = [first + min(length, count - first) * rank // size for first in firsts for rank in range(size)]
    return ChunkMap(chunks, count, starts=tuple(starts))
