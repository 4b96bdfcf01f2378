"""Steps of training without a model, which show what it takes to add up gradients."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence

import numpy as np
from mpi4py import MPI

from hpcdist.gradients.break_even import Cost
from hpcdist.gradients.buckets import buckets_of
from hpcdist.gradients.methods import method_of, share_of
from hpcdist.gradients.reducer import Reducer
from hpcdist.optim.layers import layers_of

LAYERS = 8
ROUNDS, STEPS = 3, 3  # in which all codecs have their turn, as the speed of cores drifts; and steps of a turn


class Trial:
    """A gradient of matrices that a ring adds up, as if each rank had its host. Collective, as is each method.

    Args:
        comm: The ranks.
        codec: See `gradients.methods`; nothing for gradients as they are.
        nbytes: Of the gradient.
    """

    def __init__(self, comm: MPI.Intracomm, codec: str, nbytes: int) -> None:
        self.comm, side = comm, max(1, int((nbytes / 4 / LAYERS) ** 0.5))
        self.layers = layers_of({f"layer{number}": (side, side) for number in range(LAYERS)})
        self.given = np.random.default_rng(comm.rank).normal(size=self.layers[-1].stop).astype(np.float32)
        self.gradient = np.empty_like(self.given)
        buckets = buckets_of(self.layers, 4 * share_of(codec, comm.size))
        how = {"algorithm": "ring", "topology": range(comm.size)}
        self.reducer = Reducer(comm, self.gradient, buckets, [how], method=method_of(codec))

    def step(self, computes: float = 0.0) -> float:
        """Compute for so many seconds, and add up gradients as they come; seconds of the slowest rank."""
        self.comm.Barrier()
        began = time.perf_counter()
        for layer in reversed(self.layers):
            time.sleep(computes / LAYERS)
            self.gradient[layer.start : layer.stop] = self.given[layer.start : layer.stop]
            self.reducer.ready(layer.name)
        self.reducer.wait()
        return self.comm.allreduce(time.perf_counter() - began, MPI.MAX)

    @property
    def payload(self) -> int:
        """Bytes of the messages that this rank sends in a step."""
        return sum(each.payload for each in self.reducer.sums)


def costs_of(comm: MPI.Intracomm, codecs: Sequence[str], nbytes: int) -> dict[str, Cost]:
    """Measure them on ranks of one machine, whose messages take hardly any time. Collective; see `Trial`."""
    rounds = [{codec: _cost_of(comm, codec, nbytes) for codec in codecs} for _ in range(ROUNDS)]
    return {codec: sorted(each[codec] for each in rounds)[ROUNDS // 2] for codec in codecs}  # which differ in seconds


def _cost_of(comm: MPI.Intracomm, codec: str, nbytes: int) -> Cost:
    """One turn, with a trial of its own: those of all codecs together would take too much memory."""
    trial = Trial(comm, codec, nbytes)
    trial.step()  # the first touches all memory
    seconds = float(np.median([trial.step() for _ in range(STEPS)]))
    found = Cost(comm.allreduce(trial.payload, MPI.MAX), seconds, len(trial.reducer.buckets), cores_of(comm))
    trial.reducer.close()
    return found


def cores_of(comm: MPI.Intracomm) -> float:
    """Cores for each rank of one machine, at most 1. Collective."""
    usable = set[int]().union(*comm.allgather(os.sched_getaffinity(0)))
    return min(1.0, len(usable) / comm.size)
