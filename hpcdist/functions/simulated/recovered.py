"""The schedule of a function for one length, whose chunks need not be equal."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.schedule.ir import Schedule, Step

FINEST = 1 << 12  # parts of the buffer, to which `Recovered.to_scale` rounds


class Recovered(NamedTuple):
    """A schedule with the offsets of its chunks.

    Attributes:
        starts: The first element of each chunk, followed by the length.
        zeroed: Whether the function begins the sum of each chunk with 0.0, which turns a sum of -0.0 into 0.0.
        messages: For the cost model only: a schedule with a chunk for each element, and a transfer for each of the
            function's messages, however many slices it has.
    """

    schedule: Schedule
    starts: NDArray[np.int64]
    zeroed: NDArray[np.bool_]
    messages: Schedule

    def to_scale(self) -> Schedule:
        """Return the schedule with near-equal chunks, as drawings and models take them."""
        lengths = np.diff(self.starts)
        if not lengths.size or np.ptp(lengths) <= 1:
            return self.schedule
        unit = max(np.gcd.reduce(lengths), self.starts[-1] / FINEST)
        return self._divided(np.maximum(1, np.round(lengths / unit).astype(int))).schedule

    def evened(self) -> Recovered:
        """Return a copy without chunks of more than twice the mean, by which the engine would size all its buffers."""
        lengths = np.diff(self.starts)
        if not lengths.size or lengths.max() <= 2 * lengths.mean():
            return self
        return self._divided(np.ceil(lengths / lengths.mean()).astype(int))

    def _divided(self, parts: NDArray[np.int64]) -> Recovered:
        """Return a copy in which each chunk is divided into as many as `parts` says."""
        edges = np.concatenate([[0], np.cumsum(parts)])
        steps = []
        for rows in (step.rows() for step in self.schedule.steps):
            first = edges[rows.src_chunk]
            count = edges[rows.src_chunk + rows.count] - first
            steps.append(Step.of(replace(rows, src_chunk=first, dst_chunk=first, count=count)))
        return self._replace(
            schedule=replace(self.schedule, chunks=int(edges[-1]), steps=steps),
            starts=np.interp(np.arange(edges[-1] + 1), edges, self.starts).astype(np.int64),
            zeroed=self.zeroed.repeat(parts),
        )
