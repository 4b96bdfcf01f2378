"""Memory layout of a bounce buffer, and the pieces and schedule with which an array passes through it.

A bounce buffer starts with one page for the rank's barrier flag, followed by rotating slots that each hold one piece
of an array. The slot of a small array starts with a call ID, which lets the ranks check that they make the same call.
"""

from __future__ import annotations

import mmap

from hpcdist.algorithms.shared import one_shot, two_shot
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.ir import Schedule

SMALL = 4096  # bytes; up to this size every rank reduces the whole array, and arrays can share a bounce buffer
PIECE = 1 << 18  # bytes per piece of a larger array, chosen to fit in the L2 cache
LINE = 128  # slot alignment in bytes: two cache lines, because CPUs prefetch them in pairs
SLOTS = 3
HEAD = mmap.PAGESIZE  # bytes before the slots
NUMBER = 16  # bytes for the call ID before a small array; the first elements share its cache line


def length_of(nbytes: int) -> int:
    """Return the slot size in bytes for an array of `nbytes`. It is the same for all small arrays."""
    length = NUMBER + SMALL if nbytes <= SMALL else min(nbytes, PIECE)
    return -(-length // LINE) * LINE


def nbytes_for(nbytes: int) -> int:
    """Return the size in bytes of the bounce buffer for an array of `nbytes`."""
    return HEAD + SLOTS * length_of(nbytes)


def pieces_of(nbytes: int) -> int:
    """Return the number of pieces into which an array of `nbytes` is split."""
    return max(1, -(-nbytes // length_of(nbytes)))


def schedule(size: int, nbytes: int) -> Schedule:
    """Return the schedule for an array of `nbytes` on `size` ranks: `one_shot` if small, otherwise `two_shot`."""
    return one_shot(size) if nbytes <= SMALL else two_shot(size, pieces_of(nbytes))


def chunk_map(size: int, nbytes: int, itemsize: int) -> ChunkMap:
    """Return the element ranges of the chunks of `schedule(size, nbytes)`."""
    count, chunks = nbytes // itemsize, schedule(size, nbytes).chunks
    if chunks == 1:
        return ChunkMap(1, count)
    length = length_of(nbytes) // itemsize
    firsts = range(0, count, length)
    starts = [first + min(length, count - first) * rank // size for first in firsts for rank in range(size)]
    return ChunkMap(chunks, count, starts=tuple(starts))
