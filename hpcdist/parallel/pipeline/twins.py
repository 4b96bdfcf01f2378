"""Check that the replicas of a stage, which DualPipe has, keep the same weights."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from mpi4py import MPI
from numpy.linalg import norm
from numpy.typing import NDArray

from hpcdist.errors import ArgumentError
from hpcdist.mpi.collective_errors import waiting_for_all
from hpcdist.parallel.pipeline.order import Order
from hpcdist.parallel.pipeline.stage import Stage
from hpcdist.util.backoff import is_check_due

CALLS_PER_CHECK = 64
# Twins may differ by rounding: by these fractions of their change since the first call, and of their weights.
OF_CHANGE = 1e-3
OF_WEIGHTS = 1e-6


class TwinCheck:
    """Compares the stages that have the method `sample_weights` with their twins."""

    def __init__(self, comm: MPI.Intracomm, order: Order, stages: Mapping[int, Stage]) -> None:
        self._comm = comm
        self._depth = order.depth
        self._has_twins = len(order.rank_of) > order.depth
        self._stages = stages
        self._calls = 0
        self._first: dict[int, NDArray] = {}

    def before_call(self) -> None:
        """Raise ArgumentError on all ranks if twins are found to have been trained apart. Collective."""
        self._calls += 1
        if not (self._has_twins and is_check_due(self._calls, CALLS_PER_CHECK)):
            return
        own = {
            number: np.array(getattr(stage, "sample_weights", list)(), complex)
            for number, stage in self._stages.items()
        }
        with waiting_for_all(self._comm, "compare the replicas of their stages"):
            samples = {number: sample for part in self._comm.allgather(own) for number, sample in part.items()}
        for number in range(self._depth, len(samples)):
            twin = number - self._depth
            sample = samples[number]
            if number not in self._first or self._first[number].shape != sample.shape:  # parameters can be frozen
                self._first[number] = sample
            if _has_diverged(sample, self._first[number], samples[twin]):
                raise ArgumentError(
                    f"stages {twin} and {number} are replicas, but their weights differ, so two models are being "
                    "trained. Start both from the same weights and sum their gradients before each update, or use "
                    'the schedule "dualpipev", which has one replica'
                )


def _has_diverged(sample: NDArray, first: NDArray, twin: NDArray) -> bool:
    change = norm(sample - first)
    if not change or sample.shape != twin.shape:
        return False
    return bool(norm(sample - twin) > OF_CHANGE * change + OF_WEIGHTS * norm(sample))
