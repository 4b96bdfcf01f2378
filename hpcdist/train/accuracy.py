"""Distributed evaluation of a model on the test set."""

from __future__ import annotations

import math

import numpy as np
from mpi4py import MPI

from hpcdist.data.dataset import Dataset
from hpcdist.data.sampler import part
from hpcdist.errors import AgreedError
from hpcdist.models import Model
from hpcdist.mpi.collective_errors import on_all

SAMPLES = 4096  # evaluation batch size per rank


def evaluate_test_set(comm: MPI.Intracomm, model: Model, parameters: np.ndarray, data: Dataset) -> tuple[float, float]:
    """Return the mean loss (in nats) and the accuracy on the test set, which is sharded across ranks. Collective.

    Raises:
        AgreedError: On all ranks, if the loss is not finite.
    """
    count = data.sizes["test"]
    mine = np.arange(count)[part(count, comm.rank, comm.size)]

    def scores() -> np.ndarray:
        blocks = (mine[first : first + SAMPLES] for first in range(0, len(mine), SAMPLES))
        with np.errstate(all="ignore"):  # a non-finite loss is reported below
            return sum((np.array(model.loss(parameters, *data.read("test", each))) for each in blocks), np.zeros(2))

    loss, correct = np.sum(comm.allgather(on_all(comm, scores)), axis=0).tolist()
    if not math.isfinite(loss):
        raise AgreedError(f"the test loss is {loss}")
    return loss / count, correct / count
