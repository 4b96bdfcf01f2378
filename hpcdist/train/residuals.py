"""Store each rank's own compression state in a checkpoint that an uninterrupted run would not have saved.

A checkpoint holds the sum of that state over the ranks, and saving gives every rank a shard of the sum. A run that was
stopped between two scheduled checkpoints must not do that, or it would differ from one that never stopped.
"""

from __future__ import annotations

import numpy as np

from hpcdist.checkpoint import Checkpoint, Store
from hpcdist.checkpoint.host import in_host
from hpcdist.checkpoint.shards import Shard
from hpcdist.device.transfers import like
from hpcdist.train.trainer import Trainer

BY_RANK = "codec/by rank"  # the checkpoint array with the state of all ranks, one after the other
MOST_BYTES = 1 << 30  # it grows with the number of ranks, so a large job stores only the sum


def _arrays(trainer: Trainer) -> list[np.ndarray]:
    return [values for each in trainer.reducer.sums for values in each.apart.values()]


def snapshot(trainer: Trainer) -> dict[str, Shard]:
    """Return a copy of this rank's state under its name in a checkpoint, or nothing if none is stored. Collective."""
    if not trainer.config.codec or trainer.comm.size == 1:
        return {}
    arrays = _arrays(trainer)
    ends = np.cumsum([0, *trainer.comm.allgather(sum(each.size for each in arrays))]).tolist()
    if not 0 < ends[-1] * np.dtype(np.float32).itemsize <= MOST_BYTES:
        return {}
    values = np.concatenate([np.empty(0, np.float32), *map(in_host, arrays)])
    start, stop = ends[trainer.comm.rank : trainer.comm.rank + 2]
    return {BY_RANK: Shard(values, (ends[-1],), ((start, stop),) if values.size else ())}


def restore(trainer: Trainer, store: Store, checkpoint: Checkpoint) -> None:
    """Load this rank's own state, if `checkpoint` has it and the ranks divide the work as they did. Collective."""
    entry, before = checkpoint.manifest.arrays.get(BY_RANK), checkpoint.metadata["configuration"]
    if entry is None or checkpoint.metadata["execution"]["ranks"] != trainer.comm.size:
        return
    if any(before[name] != getattr(trainer.config, name) for name in ("codec", "pp", "schedule", "bucket_bytes")):
        return
    found = snapshot(trainer)
    if found and found[BY_RANK].shape == tuple(entry.shape):
        store.restore(checkpoint, found)
        values = found[BY_RANK].values
        for each in _arrays(trainer):
            each[...], values = like(each, values[: each.size]), values[each.size :]
