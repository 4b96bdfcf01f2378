"""Tasks that share resources, in virtual time.

A task begins when those before it have ended, waits for its latency, and then works off its amount: bytes of a message,
or nanoseconds of a processor. Resources are shared fairly (max-min): the rates of all tasks rise alike until a
resource is full, which settles those that use it; the others rise on.

Some tasks have one resource, which they do not share. One that `QUEUES` has it to itself when its turn has come, and so
must all others there. One that `YIELDS` has no work, and ends as soon as nobody else has any there. A task that takes a
`lock` ends when it has it, first come, first served; another one gives it back.

D. Bertsekas, R. Gallager, "Data Networks", 1992, section 6.5.2: max-min flow control by progressive filling.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

SHARES, QUEUES, YIELDS = range(3)


class Tasks(NamedTuple):
    """What there is to do, [tasks] each; `uses` and `weights` of task i are those from `first[i]` to `first[i + 1]`."""

    latency: NDArray[np.float64]  # s
    amount: NDArray[np.float64]
    first: NDArray[np.int64]  # [tasks + 1]
    uses: NDArray[np.int64]  # resources
    weights: NDArray[np.float64]  # of a resource, so much is taken up for each unit of the amount
    first_after: NDArray[np.int64]  # [tasks + 1]
    after: NDArray[np.int64]  # tasks that wait for it
    missing: NDArray[np.int64]  # how many tasks it waits for
    sort: NDArray[np.int64]  # SHARES, QUEUES or YIELDS
    lock: NDArray[np.int64]  # the number of the one that it takes, from 1; negative if it gives that back; or 0


class Resources(NamedTuple):
    """What they share, [resources] each; a `saved` amount goes at the rate of a `burst`, at first and after a lull."""

    rate: NDArray[np.float64]  # per s
    burst: NDArray[np.float64]  # per s
    saved: NDArray[np.float64]  # at most


class Played(NamedTuple):
    """What became of tasks, [tasks] each."""

    start: NDArray[np.float64]  # when the last of those that it waited for had ended [s]; NaN if it never began
    end: NDArray[np.float64]  # [s]; NaN if it never ended
    cause: NDArray[np.int64]  # the last of those that it waited for; -1 for none
    limit: NDArray[np.int64]  # the resource that limited it at last; -1 for none
