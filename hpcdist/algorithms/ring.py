"""Ring all-reduce: each rank sends only to the next rank, and each chunk goes around the ring once per phase."""

from __future__ import annotations

from functools import partial

import numpy as np

from hpcdist.schedule.algebra import Phases, then
from hpcdist.schedule.ir import Rows, Schedule, Step, allgather_from, reduce_scatter_to


def _to_the_right(size: int, chunk_of_rank_0: int, reduce: bool) -> Step:
    """Return the step in which rank i sends chunk i + chunk_of_rank_0 to rank i + 1 (both modulo `size`)."""
    return Step(partial(_transfers, size, chunk_of_rank_0, reduce), pattern=(size, reduce))  # lighter than a closure


def _transfers(size: int, chunk_of_rank_0: int, reduce: bool, rank: int | None) -> Rows:
    src = np.arange(size) if rank is None else np.array([rank - 1, rank]) % size
    return Rows.of(src, (src + 1) % size, (src + chunk_of_rank_0) % size, reduce=reduce)


def scatter_reduce(size: int) -> Schedule:
    """Build the reduce-scatter phase: in step s, rank i sends chunk i - s. Rank i ends with the sum of chunk i + 1.

    Steps: size - 1. Bytes sent per rank: (size - 1) / size * nbytes.
    """
    steps = tuple(_to_the_right(size, -s, reduce=True) for s in range(size - 1))
    owner = (np.arange(size) - 1) % size
    return Schedule("ring scatter_reduce", size, size, steps, reduce_scatter_to(owner), alike=True)


def all_gather(size: int) -> Schedule:
    """Build the all-gather phase: in step s, rank i sends chunk i + 1 - s, starting with the chunk that it owns.

    Steps: size - 1. Bytes sent per rank: (size - 1) / size * nbytes.
    """
    steps = tuple(_to_the_right(size, 1 - s, reduce=False) for s in range(size - 1))
    owner = (np.arange(size) - 1) % size
    return Schedule("ring all_gather", size, size, steps, allgather_from(owner), alike=True)


def ring(size: int) -> Schedule:
    """Build a ring all-reduce for `size` ranks. It is bandwidth-optimal, but its step count grows linearly.

    Steps: 2 (size - 1). Bytes sent per rank: 2 (size - 1) / size * nbytes.
    Source: Patarasuk and Yuan, Bandwidth optimal all-reduce algorithms for clusters of workstations, JPDC 69(2), 2009.
    """
    return then(scatter_reduce(size), all_gather(size), "ring")


PHASES = Phases(scatter_reduce, all_gather)
