"""Synthetic training steps, without a model, that measure the cost of gradient reduction."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence

import numpy as np
from mpi4py import MPI

from hpcdist.optim.layers import layers_of
from hpcdist.sgd.reduction.break_even import Cost
from hpcdist.sgd.reduction.buckets import buckets_of
from hpcdist.sgd.reduction.methods import compression_ratio, method_of
from hpcdist.sgd.reduction.reducer import Reducer

LAYERS = 8
ROUNDS, STEPS = 3, 3  # codecs alternate over rounds because CPU speed drifts; timed steps per round


class Trial:
    """A benchmark of gradient reduction: a ring all-reduce of random square matrices, optionally compressed.

    Every rank is treated as a separate host, so that all data is sent as messages.

    The constructor, `run` and `step` are collective over `comm`.

    Args:
        comm: The ranks to reduce over.
        codec: Compression method (see `methods`), or "" for none.
        nbytes: Size of the gradient in bytes.
    """

    def __init__(self, comm: MPI.Intracomm, codec: str, nbytes: int) -> None:
        self.comm, side = comm, max(1, int((nbytes / 4 / LAYERS) ** 0.5))
        self.layers = layers_of({f"layer{number}": (side, side) for number in range(LAYERS)})
        self.given = np.random.default_rng(comm.rank).normal(size=self.layers[-1].stop).astype(np.float32)
        self.gradient = np.empty_like(self.given)
        buckets = buckets_of(self.layers, 4 * compression_ratio(codec, comm.size))
        how = {"algorithm": "ring", "topology": range(comm.size)}
        self.reducer = Reducer(comm, self.gradient, buckets, [how], method=method_of(codec))

    def run(self, computes: float = 0.0) -> None:
        """Simulate one training step, whose backward pass sleeps for `computes` seconds in total."""
        for layer in reversed(self.layers):
            time.sleep(computes / LAYERS)
            self.gradient[layer.start : layer.stop] = self.given[layer.start : layer.stop]
            self.reducer.ready(layer.name)
        self.reducer.wait()

    def step(self) -> float:
        """Simulate one training step without computation, and return the slowest rank's time in seconds."""
        self.comm.Barrier()
        began = time.perf_counter()
        self.run()
        return self.comm.allreduce(time.perf_counter() - began, MPI.MAX)

    @property
    def payload(self) -> int:
        """Bytes that this rank sends per step."""
        return sum(each.payload for each in self.reducer.bucket_reducers)


def costs_of(comm: MPI.Intracomm, codecs: Sequence[str], nbytes: int) -> dict[str, Cost]:
    """Measure the bytes sent and the CPU time of all-reducing `nbytes` with each codec. Collective over `comm`.

    All ranks must be on one machine, so that network time is negligible.
    """
    rounds = [{codec: _cost_of(comm, codec, nbytes) for codec in codecs} for _ in range(ROUNDS)]
    return {codec: sorted(each[codec] for each in rounds)[ROUNDS // 2] for codec in codecs}  # median by time


def _cost_of(comm: MPI.Intracomm, codec: str, nbytes: int) -> Cost:
    """Measure the bytes sent and the time of all-reducing a synthetic gradient of `nbytes` with one codec."""
    trial = Trial(comm, codec, nbytes)
    trial.step()  # warm-up step that touches all memory
    seconds = float(np.median([trial.step() for _ in range(STEPS)]))
    found = Cost(comm.allreduce(trial.payload, MPI.MAX), seconds, len(trial.reducer.buckets), cores_of(comm))
    trial.reducer.close()
    return found


def cores_of(comm: MPI.Intracomm) -> float:
    """Return the number of CPU cores per rank, at most 1, for ranks on one machine. Collective over `comm`."""
    usable = set[int]().union(*comm.allgather(os.sched_getaffinity(0)))
    return min(1.0, len(usable) / comm.size)
