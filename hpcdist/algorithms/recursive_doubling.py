"""Recursive-doubling all-reduce: few steps, each sending the whole buffer. Best for latency-bound, small buffers."""

from __future__ import annotations

import numpy as np

from hpcdist.algorithms.halving import fold, kept_by_fold, largest_power
from hpcdist.schedule.algebra import backwards
from hpcdist.schedule.ir import Ints, Rows, Schedule, Step


def _exchange(ranks: Ints, distance: int) -> Step:
    """Return the step in which `ranks[i]` and `ranks[i ^ distance]` exchange and reduce their whole buffers."""
    part = np.arange(len(ranks))
    return Step.of(Rows.of(ranks, ranks[part ^ distance], 0, reduce=True))


def recursive_doubling(size: int) -> Schedule:
    """Build an all-reduce that exchanges partial sums with partners at distance 1, 2, 4, ..., for any number of ranks.

    There are no reduce-scatter and all-gather phases: every step handles the whole buffer. The size - p surplus ranks
    reduce into a neighbour first and receive the result last.

    Steps: log2(p), and 2 more if size != p, with p the largest power of two <= size.
    Bytes sent per rank: log2(p) * nbytes; if size != p, at most nbytes more.
    Source: Thakur, Rabenseifner and Gropp, Optimization of collective communication operations in MPICH, IJHPCA 19(1),
    2005.

    Compared with MPICH's code (model-labelled), no difference was found.
    """
    p = largest_power(size)
    kept = np.array(kept_by_fold(size))
    steps = [_exchange(kept, 1 << k) for k in range(p.bit_length() - 1)]
    if size != p:
        before = fold(size, 1)
        steps = [before, *steps, *backwards([before])]
    return Schedule("recursive_doubling", size, 1, tuple(steps), alike=size == p)
