"""The simulator's task model: tasks with dependencies that share resources in virtual time.

A task starts when its dependencies have ended, waits for its latency, and then processes its amount: bytes for a
message, or nanoseconds for a processor. Resources are shared max-min fairly: all rates rise equally until a resource is
saturated, which fixes the rates of its users, and the other rates continue to rise.

Three kinds of task do not share. A `QUEUES` task uses a single resource exclusively, in FIFO order; all users of that
resource must be of this kind. A `YIELDS` task has no work and ends when its resource is idle. A task that acquires a
`lock` ends when it gets the lock, in FIFO order, and another task releases the lock.

D. Bertsekas, R. Gallager, "Data Networks", 1992, section 6.5.2: max-min flow control by progressive filling.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

SHARES, QUEUES, YIELDS = range(3)


class Tasks(NamedTuple):
    """The tasks (messages and computations) to simulate, as one array per field.

    Task i uses the resources `uses[first[i] : first[i + 1]]`, and the same slice of `weights` applies to them.
    """

    latency: NDArray[np.float64]  # s
    amount: NDArray[np.float64]
    first: NDArray[np.int64]  # [tasks + 1]
    uses: NDArray[np.int64]  # resources
    weights: NDArray[np.float64]  # resource capacity consumed per unit of the task's amount
    first_after: NDArray[np.int64]  # [tasks + 1]
    after: NDArray[np.int64]  # dependent tasks, indexed through `first_after`
    missing: NDArray[np.int64]  # number of dependencies
    sort: NDArray[np.int64]  # SHARES, QUEUES or YIELDS
    lock: NDArray[np.int64]  # k > 0 acquires lock k, -k releases it, 0 for no lock


class Resources(NamedTuple):
    """The simulated links and processors that tasks share, as arrays with one entry per resource.

    Each is rate-limited by a token bucket that starts full and refills while the resource is idle.
    """

    rate: NDArray[np.float64]  # per s
    burst: NDArray[np.float64]  # per s
    saved: NDArray[np.float64]  # bucket size: the amount that can pass at the `burst` rate


class TaskResults(NamedTuple):
    """The simulation result, as arrays with one entry per task."""

    start: NDArray[np.float64]  # time at which its last dependency ended [s]; NaN if it never started
    end: NDArray[np.float64]  # [s]; NaN if it never ended
    cause: NDArray[np.int64]  # the dependency that ended last; -1 for none
    limit: NDArray[np.int64]  # the task's most recent bottleneck resource; -1 for none
