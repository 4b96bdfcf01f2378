"""Straggler-aware all-reduce: slow ranks only send their buffer and receive the sum, and the others run a ring.

In a symmetric algorithm such as a ring, the slowest link limits all ranks. Here a slow rank sends and receives only
nbytes, the minimum, while the other ranks carry the ring traffic plus the slow rank's data. If one of p ranks has half
the bandwidth, the time is bounded by p / (p - 1) times the time without a straggler.

The buffer is pipelined in parts. While the ring reduces one part, the slow ranks send the next and receive the previous
one. In every step they exchange a thin slice with each ring member, because a whole chunk for a single member would
stall the ring.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

import numpy as np

from hpcdist.schedule.ir import Rows, Schedule, Step

PARTS = 32  # more parts shorten the pipeline's fill and drain phases, but make messages smaller
MOST_STEPS = 1 << 19  # reached at about 7700 ranks, where the schedule has billions of transfers


def sparing(size: int, slow: Collection[int], parts: int = PARTS) -> Schedule:
    """Build a straggler-aware all-reduce: a ring of the fast ranks, which exchange data with the `slow` ranks.

    Steps: 2 (q - 1) (parts + 2), for q ranks in the ring. Bytes sent by a slow rank: nbytes.

    Args:
        size: Number of ranks.
        slow: The slow ranks.
        parts: Number of pipeline parts into which the buffer is split.

    Raises:
        ValueError: If `slow` is empty, has a rank out of range or leaves fewer than two other ranks, if `parts` < 1,
            or if the schedule would have more than `MOST_STEPS` steps.
    """
    others = np.setdiff1d(np.arange(size), [*slow])
    count = len(others)
    if not slow or not all(0 <= rank < size for rank in slow) or count < 2 or parts < 1:
        raise ValueError(
            f"sparing needs slow ranks in 0..{size - 1} that leave at least two other ranks, got {sorted(slow)}"
        )
    steps = 2 * (count - 1)  # ring steps per part, and also slices per chunk
    if (parts + 2) * steps > MOST_STEPS:
        raise ValueError(
            f"sparing on {size} ranks has {(parts + 2) * steps} steps, but the limit is {MOST_STEPS}; use fewer ranks."
        )

    def make(number: int, rank: int | None) -> Rows:
        window, step = divmod(number, steps)
        place = np.arange(count)
        rows = []
        if 1 <= window <= parts:
            adds = step < count - 1
            chunk = (place - step if adds else place + count - step) % count
            first = ((window - 1) * count + chunk) * steps
            rows.append(Rows.of(others, np.roll(others, -1), first, reduce=adds, count=steps))
        for part, adds in ((window, True), (window - 2, False)):
            if not 0 <= part < parts:
                continue
            slices = (part * count + place) * steps + step
            for slow_rank in slow:
                src, dst = (slow_rank, others) if adds else (others, slow_rank)
                rows.append(Rows.of(src, dst, slices, reduce=adds))
        return Rows.concatenate(rows)

    made = [Step(partial(make, number)) for number in range((parts + 2) * steps)]
    return Schedule("sparing", size, parts * count * steps, made)
