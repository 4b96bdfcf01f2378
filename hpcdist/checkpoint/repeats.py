"""Recognize a save that repeats a checkpoint, as a loop makes after a resume, a skipped batch or its last step."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.checkpoint.host import in_host
from hpcdist.checkpoint.layout import MASK
from hpcdist.checkpoint.masks import extras_in
from hpcdist.checkpoint.migration import migrated_entries
from hpcdist.checkpoint.reader import Checkpoint, DamagedCheckpoint
from hpcdist.checkpoint.restoring import restore_arrays
from hpcdist.checkpoint.shards import Shard
from hpcdist.checkpoint.state_dicts import OUTLINE, first_difference
from hpcdist.errors import ArgumentError
from hpcdist.mpi.collective_errors import agree


def holds(
    comm: MPI.Intracomm, checkpoint: Checkpoint, arrays: Mapping[str, NDArray], shards: Mapping[str, Shard]
) -> bool:
    """Return whether `checkpoint` has the values of all ranks' arrays and shards. Collective; it reads them back.

    Raises:
        ArgumentError: On all ranks, if it has the values, but lacks their masks.
    """
    own = {**arrays, **{name: shard.values for name, shard in shards.items()}}
    unmasked = [name for name in arrays if name + MASK in checkpoint.manifest.arrays and name + MASK not in own]
    own |= {name + MASK: np.zeros(arrays[name].shape, bool) for name in unmasked}
    unstored = [name for name in extras_in(own) if name not in checkpoint.manifest.arrays]
    masks = {name: own.pop(name) for name in unstored}
    stored = {name: np.empty(values.shape, values.dtype) for name, values in own.items()}
    if OUTLINE in own and OUTLINE in checkpoint.manifest.arrays:  # the stored one may have another length
        stored[OUTLINE] = np.empty(checkpoint.manifest.arrays[OUTLINE].shape, np.uint8)
    stored_shards = {name: replace(shard, values=stored[name]) for name, shard in shards.items() if name in own}
    try:
        restore_arrays(comm, checkpoint, stored | stored_shards)
    except (ArgumentError, DamagedCheckpoint):
        return False
    outlines = {name: own.pop(name) for name in [*own] if OUTLINE in name.split("/")}  # `PerRank` has its own
    has_other_outline = any(first_difference(outline, stored[name]) for name, outline in outlines.items())
    compared = own.keys() - migrated_entries(stored)
    is_equal = all(np.array_equal(in_host(own[name]), stored[name], equal_nan=True) for name in compared)
    if not all(comm.allgather(is_equal and not has_other_outline)):
        return False
    lost = ", ".join(name.removesuffix(MASK) for name, mask in masks.items() if name.endswith(MASK) and mask.any())
    problem = f"{checkpoint.path} has these arrays already, but not the mask of {lost}; save them under a later step"
    agree(comm, not lost, problem, ArgumentError)
    return True
