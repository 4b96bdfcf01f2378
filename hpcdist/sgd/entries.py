"""The checkpoint entries of an optimizer, and loading them into the live arrays of its parts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hpcdist.checkpoint.shards import Shard
from hpcdist.device.transfers import restore_into

STEPS = "steps"  # the entry with the number of steps, including skipped ones
RATE_FACTOR = "learning rate factor"  # the entry with the effect of assignments to `learning_rate`
ASSIGNED_RATE = "assigned learning rate"  # the same for an assignment while the scheduled rate is 0
MISSED = "missed steps"  # the entry with the number of steps in which each parameter had no gradient

Entries = dict[str, Any]  # arrays and `Shard` objects, by their names in a checkpoint


def load_entries(live: Entries, stored: Mapping[str, Any]) -> None:
    """Copy `stored` into `live`. A stored entry is a whole array or this rank's shard, and may be the live one."""
    for name, target in live.items():
        source = stored[name]
        if isinstance(source, Shard):
            restore_into(target.values, source.values)
        elif isinstance(target, Shard):
            target.fill(0, source)
        else:
            restore_into(target, source)


def problem_with_entries(live: Entries, stored: Mapping[str, Any]) -> str:
    """Return why `load_entries` cannot copy `stored` into `live`, or ""."""
    for name, target in live.items():
        if name not in stored:
            return f"the state has no entry {name!r}"
        source = stored[name]
        if getattr(source, "shape", None) != target.shape:
            return f"{name!r} must have the shape {target.shape}, got {getattr(source, 'shape', source)!r:.60}"
        if isinstance(source, Shard) and source.ranges != getattr(target, "ranges", None):
            return f"{name!r} is another rank's shard"
    return ""
