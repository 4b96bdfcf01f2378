"""Save and restore compression state, such as error-feedback residuals, for checkpoints.

Only the sum of the per-rank state matters, so a checkpoint stores that sum and each rank continues with one shard of
it. Saving redistributes the state in the same way as restoring, so a resumed run matches an uninterrupted one. The
state can be restored on any number of ranks.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from hpcdist.collectives import calls
from hpcdist.gradients.bucket_reducers import Floats
from hpcdist.gradients.reducer import Reducer
from hpcdist.schedule.layout import part


def gather(reducer: Reducer, step: int) -> dict[str, Floats]:
    """Return the compression state after `step` steps, identical on all ranks. Collective over `reducer.comm`.

    Per-rank arrays are summed over the ranks; replicated arrays are returned as they are. As a side effect, each rank's
    own state is replaced by its shard of the sums, exactly as when a checkpoint is restored.
    """
    found: dict[str, Floats] = {}
    for bucket, each in zip(reducer.buckets, reducer.sums, strict=True):
        for name, values in each.apart.items():
            found.setdefault(name, np.zeros(len(reducer.gradient), np.float32))[bucket.start : bucket.stop] = values
    for values in found.values():
        calls.allreduce(reducer.comm, values)
    found |= {name: values for each in reducer.sums for name, values in each.alike.items()}
    restore(reducer, step, found)
    return found


def restore(reducer: Reducer, step: int, found: Mapping[str, Floats]) -> None:
    """Load the compression state `found`, saved after `step` training steps, and reseed stochastic rounding."""
    mine = np.zeros(len(reducer.gradient), bool)
    mine[part(len(mine), reducer.comm.rank, reducer.comm.size)] = True
    for number, (bucket, each) in enumerate(zip(reducer.buckets, reducer.sums, strict=True)):
        own = slice(bucket.start, bucket.stop)
        for name, values in each.apart.items():
            values[...] = np.where(mine[own], found[name][own], 0)
        for name, values in each.alike.items():
            values[...] = found[name]
        if coded := each.plan.coded:
            coded.codec.begin(reducer.comm.rank, number, step)
