"""Checkpoints in HDF5: one directory each, committed by an atomic rename. See docs/checkpoint-format.md.

    checkpoints/
      OWNER                    the run that may commit here: its fencing token
      LOCK                     held while the token is checked and a name is changed
      HISTORY                  with copies in memory: which starts went on from which step
      step-00000120/           committed, never changed again
        state.h5               all arrays; with several writers, an index of the shards
        shard-0000-of-0004.h5  the rows that one writer wrote
        manifest.json          step, facts, and for every piece of an array its place and its digest
      step-00000140.tmp-TOKEN/     being written, or left over from a run that was killed
      step-00000100.damaged-TOKEN/ found damaged and set aside; for a person to look at

Nothing in a checkpoint depends on the number of ranks.
"""

from typing import TYPE_CHECKING

from hpcdist.util.lazy import lazy

if TYPE_CHECKING:
    from hpcdist.checkpoint.fence import Fence, FencedOut
    from hpcdist.checkpoint.reader import Checkpoint, DamagedCheckpoint, committed, inspect, newest, read
    from hpcdist.checkpoint.restoring import restore
    from hpcdist.checkpoint.store import Store, Timing

# Imported when first asked for: some need MPI, and whoever uses it must load it before HDF5, which reading loads.
__getattr__ = lazy(
    __name__,
    fence=("Fence", "FencedOut"),
    reader=("Checkpoint", "DamagedCheckpoint", "committed", "inspect", "newest", "read"),
    restoring=("restore",),
    store=("Store", "Timing"),
)

__all__ = [
    "Checkpoint",
    "DamagedCheckpoint",
    "Fence",
    "FencedOut",
    "Store",
    "Timing",
    "committed",
    "inspect",
    "newest",
    "read",
    "restore",
]
