"""What sums keep from run to run, for checkpoints.

Of what each rank has of its own, only the sum over all ranks matters. So a checkpoint holds that, and each rank goes on
with an equal part of it: in the same way whether a run was stopped there or not, on any number of ranks.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from hpcdist.collectives import calls
from hpcdist.gradients.bucket_reducers import Floats
from hpcdist.gradients.reducer import Reducer
from hpcdist.schedule.layout import part


def gather(reducer: Reducer, step: int) -> dict[str, Floats]:
    """What is kept after so many steps, the same on all ranks: sums [n] of what each has of its own, and the rest.

    Collective. The ranks go on with their parts of it.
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
    """Go on from what `gather` has found after so many steps."""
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
