"""Open what the checkpoints of `Run` from earlier releases have recorded about a rank's data."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hpcdist.checkpoint.nested import items_of

SAMPLES_OBJECTS = "samples objects"  # marks today's checksum of a batch; 0.7.0 skipped objects, 0.8.0 read them whole


def current_record(own: Mapping[str, Any]) -> dict[str, Any]:
    """Return a rank's record with the keys that 0.7.0 and 0.8.0 did not store."""
    return {"split": [], SAMPLES_OBJECTS: False, **own}


def can_compare(own: Mapping[str, Any], batch: Any) -> bool:
    """Return whether the release that stored a rank's record had today's checksum for such a batch."""
    return own[SAMPLES_OBJECTS] or not _has_objects(batch)


def may_repeat_first_order(mark: Mapping[str, Any]) -> bool:
    """Return whether a `DistributedSampler` may have had the order of epoch 0, as without `set_epoch` up to 0.11.0."""
    return mark.get("epoch") == 0


def _has_objects(value: Any) -> bool:
    if (items := items_of(value)) is not None:
        return any(map(_has_objects, items.values()))
    return not (isinstance(value, int | float | str | bytes | None) or hasattr(value, "dtype"))
