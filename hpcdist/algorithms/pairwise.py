"""Pairwise-exchange all-to-all: size - 1 rounds in which each rank sends to one peer and receives from another."""

from __future__ import annotations

import numpy as np

from hpcdist.schedule.algebra import merge_steps
from hpcdist.schedule.ir import ALLTOALL, Rows, Schedule, Step


def _round(size: int, distance: int) -> Step:
    """Return the step in which rank i sends input chunk j = (i + distance) % size to chunk i of rank j."""

    def make(rank: int | None) -> Rows:
        src = np.arange(size) if rank is None else np.array([rank, rank - distance]) % size
        dst = (src + distance) % size
        rows = Rows.of(src, dst, size + dst, dst_chunk=src, reduce=False)
        return rows.select(slice(1)) if rank is not None and distance == 0 else rows

    return Step(make)


def pairwise(size: int) -> Schedule:
    """Build an all-to-all by pairwise exchange. The first step is each rank's local copy.

    Steps: size. Bytes sent per rank: (size - 1) / size * nbytes.
    Source: Thakur, Rabenseifner and Gropp, IJHPCA 19(1), 2005.

    Compared with MPICH's code (model-labelled): this always sends to rank + i, whereas MPICH pairs ranks by XOR on a
    power of two.
    """
    steps = tuple(_round(size, distance) for distance in range(size))
    return Schedule("pairwise", size, size, steps, ALLTOALL, input_chunks=size, alike=True)


def all_at_once(size: int) -> Schedule:
    """Build an all-to-all in which every rank sends to all others in a single step. Best for small blocks.

    Steps: 1, of size - 1 messages per rank. Bytes sent per rank: as for `pairwise`.
    """
    steps = merge_steps([[step] for step in pairwise(size).steps])
    return Schedule("direct alltoall", size, size, steps, ALLTOALL, input_chunks=size, alike=True)
