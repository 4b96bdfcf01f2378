"""Store each rank's own compression state in a checkpoint that must not change the run: a default save, or a stop.

A checkpoint holds the sum of that state over the ranks. Without these arrays, saving gives every rank a shard of the
sum, as a resume does.
"""

from __future__ import annotations

import numpy as np

from hpcdist.checkpoint import Checkpoint
from hpcdist.checkpoint.host import in_host
from hpcdist.checkpoint.restoring import restore as restore_arrays
from hpcdist.checkpoint.shards import Shard
from hpcdist.device.transfers import restore_into
from hpcdist.sgd.gradients import BY_RANK, CompressedGradients, Gradients
from hpcdist.sgd.reduction.matrices import ColumnLayout
from hpcdist.sgd.reduction.methods import ONE_BIT, family_of
from hpcdist.train.settings.config import Config

MOST_BYTES = 1 << 30  # the state grows with the number of ranks, so a large job stores only the sum


def _arrays(gradients: Gradients) -> list[np.ndarray]:
    return [values for bucket in gradients.reducer.bucket_reducers for values in bucket.per_rank_state.values()]


def snapshot(gradients: Gradients) -> dict[str, Shard]:
    """Return a copy of this rank's state under its name in a checkpoint, or nothing if none is stored. Collective."""
    comm = gradients.partition.comm
    if not isinstance(gradients, CompressedGradients) or comm.size == 1:
        return {}
    arrays = _arrays(gradients)
    sizes = comm.allgather(sum(array.size for array in arrays))
    total = sum(sizes)
    if not 0 < total * np.dtype(np.float32).itemsize <= MOST_BYTES:
        return {}
    values = np.concatenate([np.empty(0, np.float32), *map(in_host, arrays)])
    start = sum(sizes[: comm.rank])
    ranges = ((start, start + values.size),) if values.size else ()
    return {BY_RANK: Shard(values, (total,), ranges)}


def restore(gradients: Gradients, config: Config, checkpoint: Checkpoint) -> None:
    """Load this rank's own state, if `checkpoint` has it and the ranks divide the work as they did. Collective."""
    comm = gradients.partition.comm
    entry = checkpoint.manifest.arrays.get(BY_RANK)
    stored_config = checkpoint.metadata["configuration"]
    if entry is None or checkpoint.metadata["execution"]["ranks"] != comm.size:
        return
    if any(stored_config[name] != getattr(config, name) for name in ("codec", "pp", "schedule", "bucket_bytes")):
        return
    entries = snapshot(gradients)
    if entries and entries[BY_RANK].shape == tuple(entry.shape):
        restore_arrays(comm, checkpoint, entries)
        values = entries[BY_RANK].values
        start = 0
        for array in _arrays(gradients):
            restore_into(array, values[start : start + array.size])
            start += array.size


def reorder(gradients: Gradients, before: str, now: str, output_axis: int | None) -> None:
    """Arrange the state that the codec `before` has left for the codec `now`. Only onebit orders it by columns."""
    has_columns = family_of(now) == ONE_BIT
    if has_columns == (family_of(before) == ONE_BIT):
        return
    for bucket in gradients.reducer.bucket_reducers:
        layers = bucket.task.layers
        order = ColumnLayout(layers, output_axis, layers[0].start, layers[-1].stop).order
        if order is not None:
            for values in bucket.per_rank_state.values():
                restore_into(values, in_host(values)[order if has_columns else np.argsort(order)])
