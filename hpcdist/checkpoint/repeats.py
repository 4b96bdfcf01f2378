"""Recognize a save that repeats a checkpoint, as a loop makes after a resume, a skipped batch or its last step."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.checkpoint.host import in_host
from hpcdist.checkpoint.reader import Checkpoint, DamagedCheckpoint
from hpcdist.checkpoint.restoring import restore_arrays
from hpcdist.checkpoint.shards import Shard
from hpcdist.checkpoint.state_dicts import OUTLINE, first_difference
from hpcdist.errors import ArgumentError


def holds(
    comm: MPI.Intracomm, checkpoint: Checkpoint, arrays: Mapping[str, NDArray], shards: Mapping[str, Shard]
) -> bool:
    """Return whether `checkpoint` has the values of all ranks' arrays and shards. Collective; it reads them back."""
    own = {**arrays, **{name: shard.values for name, shard in shards.items()}}
    stored = {name: np.empty(values.shape, values.dtype) for name, values in own.items()}
    if OUTLINE in own and OUTLINE in checkpoint.manifest.arrays:  # that of an older release lacks the classes
        stored[OUTLINE] = np.empty(checkpoint.manifest.arrays[OUTLINE].shape, np.uint8)
    stored_shards = {name: replace(shard, values=stored[name]) for name, shard in shards.items()}
    try:
        restore_arrays(comm, checkpoint, stored | stored_shards)
    except (ArgumentError, DamagedCheckpoint):
        return False
    has_other_outline = OUTLINE in own and first_difference(own.pop(OUTLINE), stored[OUTLINE])
    is_equal = all(np.array_equal(in_host(own[name]), stored[name], equal_nan=True) for name in own)
    return all(comm.allgather(is_equal and not has_other_outline))
