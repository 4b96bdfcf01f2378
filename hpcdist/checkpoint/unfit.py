"""Keep a state out of checkpoints if it has diverged, or if only some of its entries have followed the training."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import Any

from numpy.typing import NDArray

from hpcdist.checkpoint.finite import refuse_diverged

_OUTDATED: weakref.WeakValueDictionary[int, NDArray] = weakref.WeakValueDictionary()


def set_outdated(entry: NDArray, is_outdated: bool) -> None:
    """Record whether the result of `state_dict` that contains `entry` has an earlier step's state of the codec."""
    if is_outdated:
        _OUTDATED[id(entry)] = entry
    else:
        _OUTDATED.pop(id(entry), None)


def refuse_unfit(arrays: Mapping[str, Any]) -> None:
    """Raise `DivergedError` if `arrays` violate `require_finite`, and `ValueError` if they are an outdated state."""
    refuse_diverged(arrays)
    if _OUTDATED and any(id(array) in _OUTDATED for array in arrays.values()):
        raise ValueError(
            "this result of state_dict() has the present weights, but the codec's state of an earlier step; call "
            "state_dict() anew for each save"
        )
