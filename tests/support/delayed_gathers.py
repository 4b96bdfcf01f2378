"""Delay the all-gathers of a sharded optimizer as far as possible: a bucket holds NaN until a rank waits for it."""

import io
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest
from rich.console import Console

from hpcdist import checkpoint
from hpcdist.sgd.reduction.queue import BucketQueue
from hpcdist.sgd.reduction.reducer import Reducer
from support.training import train

WAITS = "each forward pass waits for the whole all-gather of the weights, because "
withheld = {}  # the values of each all-gather that has not been awaited


@contextmanager
def delayed_gathers():
    start_allgather = Reducer.start_allgather
    wait = BucketQueue.wait

    def gather_and_withhold(reducer):
        start_allgather(reducer)
        reducer.finish_allgather()
        for transfer in reducer._gathers:
            withheld[transfer] = transfer.run.values.copy()
            transfer.run.values[...] = np.nan

    def deliver_and_wait(queue, transfer=None):
        for due in withheld.keys() & ([transfer] if transfer else withheld):
            due.run.values[...] = withheld.pop(due)
        wait(queue, transfer)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Reducer, "start_allgather", gather_and_withhold)
        patch.setattr(BucketQueue, "wait", deliver_and_wait)
        try:
            yield
        finally:
            withheld.clear()


def stored_bits(out):
    """Return the arrays and the extra state of all checkpoints of a run."""
    found = map(checkpoint.inspect, checkpoint.committed(Path(out, "checkpoints")))
    return [
        ({name: values.tobytes() for name, values in checkpoint.read(saved).items()}, saved.metadata.get("extra_state"))
        for saved in found
    ]


def compare_with_waiting(folder, comm, **settings):
    """Check that delayed all-gathers change no bit. Return the run's reasons for not overlapping them."""
    expected = train(folder / "waiting", comm, split=True, overlap_gather=False, **settings)
    printed = io.StringIO()
    with delayed_gathers():
        log = train(folder / "delayed", comm, Console(file=printed, width=10_000), split=True, **settings)
    lines = comm.bcast(printed.getvalue()).splitlines()
    assert repr(log) == repr(expected)
    assert stored_bits(folder / "delayed") == stored_bits(folder / "waiting")
    return [line.partition(WAITS)[2].partition("; see")[0] for line in lines if WAITS in line]
