"""What the checkpoints of earlier releases lack, or hold in another form. Their files are never changed.

A manifest of the formats 2 to 7 is also a valid one of format 8. Its number told a release of that time which features
it needed. The number says nothing about the age of the contents, because `hpcdist checkpoint convert` renews it.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.device import accelerator_of
from hpcdist.util.formats import refuse_newer

FIRST_FORMAT = 2
RELEASE_FACTS = ("table_levels", "default_segments", "methods")  # metadata that only tells the releases apart

# The marks of the methods that have been corrected; see `hpcdist.sgd.migration`.
DGC_MARK = "decay with momentum"
CODEC_MARK = "corrected codec"
HOOK_MARK = "corrected"
HOOK_KEYS = frozenset({"format", "codec", "shapes", "step", "arrays", HOOK_MARK})  # of `CompressionState.state_dict`
CODEC = "codec/"  # begins the names of a codec's entries in an optimizer's state

# These are known by name too, since `np.copy` drops `ZeroIfAbsent`.
OPTIONAL_ENTRIES = ("assigned learning rate", "missed steps", DGC_MARK, CODEC_MARK)
NEW_DIRECTIONS = "directions by output"  # ends the name of a factor of PowerSGD that 0.9.0 did not have


class ZeroIfAbsent(np.ndarray):
    """An array that a restore sets to zero if the checkpoint lacks it, as an older one may, or has another shape."""


def check_format(found: object, current: int) -> None:
    """Raise `NewerFormatError` or ValueError unless a manifest with the format number `found` can be read."""
    refuse_newer(found, current, "the checkpoint")
    if found not in range(FIRST_FORMAT, current + 1):
        raise ValueError(f"not a manifest of format {FIRST_FORMAT} to {current}")


def zeroed_if_absent(value: Any, name: str, entries: Mapping[str, Any]) -> bool:
    """Return whether a restore skips the destination `value`, given the stored arrays. It is then set to zero."""
    if name in entries and tuple(entries[name].shape) == getattr(value, "shape", None):
        return False
    is_optional = isinstance(value, ZeroIfAbsent) or _is_optional(str(name), entries)
    if not is_optional or not (isinstance(value, np.ndarray) or accelerator_of(value)):
        return False
    value[...] = 0
    return True


def _is_optional(name: str, stored: Container[str]) -> bool:
    if name.endswith(NEW_DIRECTIONS):  # a state with the mark has them all
        return name not in stored and name.rpartition(CODEC)[0] + CODEC_MARK not in stored
    return name.endswith(OPTIONAL_ENTRIES)


def migrated_entries(stored: Mapping[str, NDArray]) -> set[str]:
    """Return the names of the stored arrays that loading them into an optimizer may have changed."""
    marks = {name for name, values in stored.items() if name.endswith((DGC_MARK, CODEC_MARK)) and not values.any()}
    codecs = tuple(name.removesuffix(CODEC_MARK) + CODEC for name in marks if name.endswith(CODEC_MARK))
    return marks | {name for name in stored if name.startswith(codecs)}


def current_children(children: dict[Any, Any], destination: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return the stored nodes of a dict, with the mark that the state of a compression hook lacked up to 0.9.0."""
    if destination.keys() >= HOOK_KEYS and "arrays" in children and HOOK_MARK not in children:
        return {**children, HOOK_MARK: {"value": False}}
    return children


def current_node(node: dict[str, Any]) -> dict[str, Any]:
    """Return a node of extra state in today's form. Up to 0.6.0, two classes were kinds of node."""
    for name, kind in (("OrderedDict", "dict"), ("Size", "tuple")):
        if name in node:
            return {kind: node[name], "type": name}
    return node
