"""Keep the variables whose loss would change a result in the checkpoint, and hand them back when the program asks.

A resume repeats the code above the inner loop. A variable that this code uses is therefore stored twice: as it was when
the epoch began, for a line above the outer loop, and as it is at the save, for a line above the inner one.
"""

from __future__ import annotations

import linecache
import random
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from types import CodeType
from typing import Any, NamedTuple

import numpy as np

from hpcdist.checkpoint.state_dicts import Flattened
from hpcdist.checkpoint.store import check_dtypes
from hpcdist.sgd.loop.seeds import is_generator

LOOP_CALL = re.compile(r"([\w.]+)\.(epochs|enumerate)\(")


class Key(NamedTuple):
    """A variable, such as "best" or "self.best", in the function that runs the outer loop or contains the inner one."""

    function: str
    name: str
    is_inner: bool

    def __str__(self) -> str:
        return f"{'inner' if self.is_inner else 'outer'} {self.function} {self.name}"


def state_of(value: Any) -> dict[str, Any]:
    """Return what a checkpoint keeps of a variable, which is nothing if it cannot hold that."""
    owner = type(value).__name__ if _has_state(value) else ""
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
    return {"value": value, "state of": owner}


def _has_state(value: Any) -> bool:
    return is_generator(value) or hasattr(value, "load_state_dict")


def with_state(name: str, initial: Any, state: Mapping[str, Any]) -> Any:
    """Return the variable whose `state_of` was stored. A container or an array is filled, for its other holders."""
    stored = state["value"]
    if bool(state["state of"]) != _has_state(initial):
        raise ValueError(f"{name} was a {state['state of'] or type(stored).__name__}; create one before this line")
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


def place_of(code: CodeType, line: int) -> str:
    """Return the line of a loop as messages name it, with its call of the run, which an edit does not move."""
    call = LOOP_CALL.search(linecache.getline(code.co_filename, line))
    return f"line {line} of {Path(code.co_filename).name}" + (f", which has {call[0]})" if call else "")


def remedy(places: Mapping[Key, str], unsaveable: Iterable[Key] = ()) -> str:
    """Return the lines to paste for these variables, given the place of each one's loop."""
    lines: dict[str, list[str]] = {}
    missing = [key.name for key in unsaveable]
    for key, place in sorted(places.items(), key=lambda item: not item[0].is_inner):  # a paste moves later lines
        if key.name not in missing:
            run = call[1] if (call := LOOP_CALL.search(place)) else "run"
            lines.setdefault(place, []).append(f'{key.name} = {run}.restored("{key.name}", {key.name})')
    advice = [f"Paste this directly above {place}:\n    {'; '.join(each)}\n" for place, each in lines.items()]
    if missing:
        advice.append(f"A checkpoint cannot hold {', '.join(missing)}; keep plain values in run.values instead.\n")
    return "".join(advice)
