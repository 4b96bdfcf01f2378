"""Where a program scales its data to turn a sum into an average.

To average, each rank pre-divides its contribution by the smallest power of two >= the number of ranks, and the final
sum is divided by the remaining factor. The average of finite floats is thus finite in any reduction order. It is
bitwise equal to sum / size, except for values so small that the pre-division rounds them.
"""

from __future__ import annotations

from enum import IntEnum

import numpy as np
from numpy.typing import NDArray

from hpcdist.schedule.ir import Schedule, Transfer, each_chunk


class FusedScaling(IntEnum):
    """Which of those divisions the reductions do on the way, in place of a pass of their own. The bits are the same."""

    SEPARATE = 0  # none, for an executor whose reductions take no factors
    IN_SUMS = 1  # those of the data that a reduction reads in place, and of its result
    AT_RECEIVERS = 2  # also those of messages. All ranks must choose this, and send all their transfers as messages.


class FirstUses:
    """Finds the transfers that carry a rank's untouched contribution, from the schedule alone, so both ends agree."""

    def __init__(self, schedule: Schedule, sender: int) -> None:
        self._schedule = schedule
        self._sender = sender
        self._uses = np.zeros(schedule.chunks, np.int64)  # sends up to step `_step`, and receives before it
        self._received = np.zeros(0, np.int64)  # the chunks of step `_step`
        self._step = -1

    def is_first(self, step: int, row: Transfer) -> bool:
        """Return whether nothing else has used the chunks that `row` sends in `step`. Ask in the order of the steps."""
        while self._step < step:
            self._step += 1
            rows = self._schedule.steps[self._step].rows_of(self._sender)
            index, offset = each_chunk(rows.count)
            sent = (rows.src_chunk[index] + offset)[rows.src[index] == self._sender]
            np.add.at(self._uses, np.concatenate([self._received, sent]), 1)
            self._received = (rows.dst_chunk[index] + offset)[rows.dst[index] == self._sender]
        return bool(self._uses[row.src_chunk : row.src_chunk + row.count].max() == 1)


def prescale_for(size: int) -> int:
    """Return the power of two by which each of `size` contributions to an average is divided before it is added."""
    return 1 << (size - 1).bit_length()


def completed_sums(schedule: Schedule, rank: int) -> dict[int, NDArray[np.bool_]]:
    """Return {step: chunk mask} for the chunks whose final sum `rank` completes in each step."""
    last_write = np.full(schedule.chunks, -1)
    completes_sum = np.zeros(schedule.chunks, bool)
    for number, rows in schedule.rows_of(rank):
        for row in rows:
            if row.dst == rank:
                written = slice(row.dst_chunk, row.dst_chunk + row.count)
                last_write[written] = number
                completes_sum[written] = row.reduce
    owner = schedule.contract.owner
    if owner is not None:  # the owner divides, even if it receives a sum that another rank completed
        completes_sum = (last_write >= 0) & (np.asarray(owner) == rank)
    steps = set(last_write[completes_sum].tolist())
    return {number: completes_sum & (last_write == number) for number in steps}
