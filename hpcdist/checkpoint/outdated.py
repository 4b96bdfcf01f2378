"""Keep a state out of checkpoints once some of its entries have followed the training and others have not."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import Any

from numpy.typing import NDArray

_OUTDATED: weakref.WeakValueDictionary[int, NDArray] = weakref.WeakValueDictionary()


def set_outdated(entry: NDArray, is_outdated: bool) -> None:
    """Record whether the result of `state_dict` that contains `entry` has an earlier step's state of the codec."""
    if is_outdated:
        _OUTDATED[id(entry)] = entry
    else:
        _OUTDATED.pop(id(entry), None)


def refuse_outdated(arrays: Mapping[str, Any]) -> None:
    """Raise `ValueError` if one of `arrays` is the entry of an outdated state."""
    if _OUTDATED and any(id(array) in _OUTDATED for array in arrays.values()):
        raise ValueError(
            "this result of state_dict() has the present weights, but the codec's state of an earlier step; call "
            "state_dict() anew for each save"
        )
