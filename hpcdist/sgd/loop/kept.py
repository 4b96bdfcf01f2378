"""Keep the variables whose loss would change a result in the checkpoint, and hand them back when the program asks.

A resume repeats the code above the inner loop. A variable that this code uses is therefore stored twice: as it was when
the epoch began, for a line above the outer loop, and as it is at the save, for a line above the inner one.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np

from hpcdist.checkpoint.state_dicts import Flattened
from hpcdist.checkpoint.store import check_dtypes
from hpcdist.sgd.loop.seeds import is_generator


class Key(NamedTuple):
    """A variable, such as "best" or "self.best", in the function that runs the outer loop or contains the inner one."""

    function: str
    name: str
    is_inner: bool

    def __str__(self) -> str:
        return f"{'inner' if self.is_inner else 'outer'} {self.function} {self.name}"


def state_of(value: Any) -> dict[str, Any]:
    """Return what a checkpoint keeps of a variable, which is nothing if it cannot hold that."""
    if isinstance(value, np.random.Generator):
        value = value.bit_generator.state
    elif is_generator(value):
        value = value.getstate() if isinstance(value, random.Random) else value.get_state()
    elif hasattr(value, "load_state_dict"):
        value = value.state_dict()
    try:
        check_dtypes(Flattened({"value": [value]}, 0).arrays)
    except (TypeError, ValueError):
        return {}
    return {"value": value}


def with_state(initial: Any, stored: Any) -> Any:
    """Return the variable whose `state_of` was stored. A container or an array is filled, for its other holders."""
    if isinstance(initial, np.random.Generator):
        initial.bit_generator.state = stored
    elif isinstance(initial, random.Random):
        initial.setstate(stored)
    elif is_generator(initial):
        initial.set_state(stored)
    elif hasattr(initial, "load_state_dict"):
        initial.load_state_dict(stored)
    elif isinstance(initial, list) and isinstance(stored, list):
        initial[:] = stored
    elif isinstance(initial, dict) and isinstance(stored, dict):
        initial.clear()
        initial.update(stored)
    elif isinstance(initial, np.ndarray) and _is_own_like(initial, stored):
        initial[...] = stored
    else:
        return stored
    return initial


def _is_own_like(array: np.ndarray, other: Any) -> bool:
    is_alike = type(other) is type(array) and (other.shape, other.dtype) == (array.shape, array.dtype)
    return is_alike and array.flags.owndata and array.flags.writeable


def remedy(places: Mapping[Key, str], unsaveable: Iterable[Key] = ()) -> str:
    """Return the lines to paste for these variables, given the place of each one's loop."""
    lines: dict[str, list[str]] = {}
    missing = [key.name for key in unsaveable]
    for key, place in places.items():
        if key.name not in missing:
            lines.setdefault(place, []).append(f'{key.name} = run.restored("{key.name}", {key.name})')
    advice = [f"Paste this directly above {place}:\n    {'; '.join(each)}\n" for place, each in lines.items()]
    if missing:
        advice.append(f"A checkpoint cannot hold {', '.join(missing)}; keep plain values in run.values instead.\n")
    return "".join(advice)
