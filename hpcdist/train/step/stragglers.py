"""Where the time of the steps goes, and which ranks keep the others waiting."""

from __future__ import annotations

import time
from collections.abc import Sequence
from statistics import median
from typing import NamedTuple

import numpy as np
from mpi4py import MPI

from hpcdist.train.output import progress

MIN_WINDOW_SECONDS = 20.0  # of steps, before a rank is judged
MIN_STEPS = 5
SLOWER = 1.2  # a straggler's median time is at least this multiple of the other ranks'
MIN_LOST_SHARE = 0.1  # of a step, by which it is slower


class StepTime(NamedTuple):
    """The seconds that a rank spent in a step on reading samples, computing and waiting, and its number of samples."""

    loading: float
    computing: float
    waiting: float
    samples: float

    @property
    def busy(self) -> float:
        """The seconds in which the rank did not wait for others."""
        return self.loading + self.computing


class StragglerDetector:
    """Collects the times of this rank's steps between two reports.

    Attributes:
        is_report_due: Set by the caller when any rank `wants_report`, and cleared by `report`.
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm = comm
        self._times: list[StepTime] = []
        self._since = time.monotonic()
        self._reported: list[int] = []
        self.is_report_due = False

    def add(self, step: StepTime) -> None:
        """Record a step."""
        self._times.append(step)

    @property
    def last(self) -> StepTime:
        """The latest step since the last report."""
        return self._times[-1]

    @property
    def wants_report(self) -> bool:
        """Whether this is rank 0, and it is time for a progress line."""
        return self._comm.rank == 0 and time.monotonic() - self._since >= progress.INTERVAL

    def report(self) -> tuple[str, str]:
        """Return the shares of the time since the last report, and a message about new stragglers or "". Collective."""
        times = np.array(self._times or [StepTime(0, 0, 0, 0)])
        own = StepTime(*times.sum(0)), StepTime(*np.median(times, 0)), MPI.Get_processor_name()
        totals, medians, hosts = zip(*self._comm.allgather(own), strict=True)
        self._times.clear()
        self._since = time.monotonic()
        self.is_report_due = False
        sums = np.sum([total[:3] for total in totals if total.samples] or [(0, 0, 0)], axis=0)
        shares = ", ".join(
            f"{name} {100 * seconds / (sums.sum() or 1):.0f} %"
            for name, seconds in zip(StepTime._fields, sums, strict=False)
        )
        if len(times) < MIN_STEPS or totals[0].busy + totals[0].waiting < MIN_WINDOW_SECONDS:
            return shares, ""
        slow = stragglers(medians)
        new = [rank for rank in slow if rank not in self._reported]
        self._reported = slow
        names = [
            f"rank {rank} on {hosts[rank]} ({medians[rank].loading:.3g} s loading, {medians[rank].computing:.3g} s "
            "computing)"
            for rank in new
        ]
        usual = (
            median(step.busy for rank, step in enumerate(medians) if rank not in slow and step.samples) if new else 0
        )
        return shares, f"straggler detected: {', '.join(names)}; the others need {usual:.3g} s per step" if new else ""


def stragglers(steps: Sequence[StepTime]) -> list[int]:
    """Return the ranks that are steadily slower than the others, given the median step of each rank.

    A rank that merely has more samples is none, and neither is one whose delay is a small part of a step.
    """
    working = sorted((step for step in steps if step.samples), key=lambda step: step.busy)
    if len(working) < 2:
        return []
    usual = working[(len(working) - 1) // 2]
    return [
        rank
        for rank, step in enumerate(steps)
        if step.busy >= SLOWER * usual.busy * max(1, step.samples / usual.samples)
        and step.busy - usual.busy >= MIN_LOST_SHARE * (usual.busy + usual.waiting)
        and step.samples
    ]
