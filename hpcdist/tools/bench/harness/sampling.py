"""Timing helpers for MPI benchmarks.

The operations being compared ("cases") run once each per round. The time of a sample is that of the slowest rank.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from time import monotonic, perf_counter
from typing import TypeVar

import numpy as np
from mpi4py import MPI

from hpcdist.mpi.world import sleeping_barrier
from hpcdist.sweep.timing import collector_paused
from hpcdist.util.sampling import order

R = TypeVar("R")


def rounds(cases: Mapping[str, Callable[[], R]], numbers: Iterable[int]) -> dict[str, list[R]]:
    """Call each function in `cases` once per round number in `numbers`; return the lists of results by name.

    The order is rotated and reversed between rounds, so that drift in machine speed affects all functions alike.
    """
    found: dict[str, list[R]] = {name: [] for name in cases}
    for number in numbers:
        for name in order(list(cases), number):
            found[name].append(cases[name]())
    return found


def until(comm: MPI.Intracomm, least: int, most: int, seconds: float) -> Iterator[int]:
    """Yield benchmark round numbers from 0 until `seconds` have elapsed on rank 0. Collective over `comm`.

    At least `least` and at most `most` numbers are yielded.
    """
    end = monotonic() + seconds
    for number in range(most):
        yield number
        if comm.bcast(number + 1 >= least and monotonic() > end):
            return


def slowest(comm: MPI.Intracomm, *seconds: float) -> list[float]:
    """Return the maximum of each time over all ranks. Collective over `comm`.

    Ranks that arrive early sleep, so that they do not take CPU time from the slowest rank.
    """
    sleeping_barrier(comm)
    times = np.array(seconds)
    comm.Allreduce(MPI.IN_PLACE, times, MPI.MAX)
    return times.tolist()


def timed(call: Callable[[], object]) -> float:
    """Return the duration of `call` on this rank in seconds, with garbage collection paused."""
    with collector_paused():
        began = perf_counter()
        call()
        return perf_counter() - began


def together(comm: MPI.Intracomm, call: Callable[[], object]) -> float:
    """Time `call` after a barrier and return the slowest rank's seconds. Collective over `comm`."""
    comm.Barrier()
    return comm.allreduce(timed(call), MPI.MAX)
