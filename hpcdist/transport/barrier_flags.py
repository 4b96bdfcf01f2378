"""The state layout of shared-memory flag barriers, shared between Python and compiled code.

A flag is a counter in its own cache line, incremented by one rank and read by the others. Each function that polls
flags takes a *job*: an int64 array with the fields below, followed by the addresses of the flags.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

# Field indices of a job
GOAL = 0  # value that all flags must reach
AT = 1  # index of the first rank not yet seen to arrive
ME = 2
SIZE = 3  # number of flags
BEFORE_YIELD = 4  # number of polls before the rank starts to yield its core between polls
STAGE = 5  # progress of the run, for callers that extend the job
REDUCE = 6  # address of a reduction function in `kernels.in_order`
ROW = 7  # address of that function's argument row
OWN = 8  # first field that other modules may use
FLAGS = 32  # index of the first flag address

MAX_POLLS = 3000  # polls before control returns to Python, so that MPI can make progress
POLLS_BEFORE_YIELD = 2000  # a few microseconds; a rank that is later than this has probably been descheduled


def job(me: int, flags: Sequence[int], crowded: bool = False, more: Sequence[int] = ()) -> NDArray[np.int64]:
    """Build the barrier state array for rank index `me`.

    Args:
        me: Index of this rank's flag in `flags`.
        flags: Address of each rank's flag.
        crowded: Whether ranks share cores. If so, the rank yields its core after every unsuccessful poll.
        more: Extra words to store after the flag addresses.
    """
    fields = np.zeros(FLAGS + len(flags) + len(more), np.int64)
    fields[[ME, SIZE]] = me, len(flags)
    fields[BEFORE_YIELD] = 0 if crowded else POLLS_BEFORE_YIELD
    fields[FLAGS:] = [*flags, *more]
    return fields


def late(job: NDArray[np.int64], ranks: Sequence[int]) -> int:
    """Return the first of `ranks` that has not been seen to arrive at the barrier."""
    return ranks[min(int(job[AT]), len(ranks) - 1)]
