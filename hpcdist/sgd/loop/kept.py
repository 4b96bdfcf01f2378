"""Keep the variables whose loss would change a result in the checkpoint, and hand them back when the program asks.

A resume repeats the code above the inner loop. A variable that this code uses is therefore stored twice: as it was when
the epoch began, for a line above the outer loop, and as it is at the save, for a line above the inner one.
"""

from __future__ import annotations

import inspect
import linecache
import random
import re
import sys
from collections.abc import Collection, Iterable, Mapping
from copy import deepcopy
from pathlib import Path
from types import CodeType
from typing import Any, NamedTuple

import numpy as np

from hpcdist.checkpoint.nested import is_tensor, walk
from hpcdist.checkpoint.state_dicts import Flattened
from hpcdist.checkpoint.store import check_dtypes
from hpcdist.sgd.loop.seeds import is_generator

LOOP_CALL = re.compile(r"([\w.]+)\.(epochs|enumerate)\(")


class VariableKey(NamedTuple):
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
    elif is_tensor(value):  # once NumPy has seen a tensor's memory, `resize_` cannot enlarge it
        value = value.detach().clone()
    try:
        check_dtypes(Flattened({"value": [value]}, 0).arrays)
    except (TypeError, ValueError):
        return {}
    return {"value": value, "state of": owner}


def copied(state: Mapping[str, Any]) -> Any:
    """Return a copy of a `state_of`, whose tensors are outside of any graph and own their memory."""
    tensors: list[Any] = []
    walk(state, lambda path, leaf: tensors.extend([leaf] if is_tensor(leaf) else []))
    return deepcopy(state, {id(tensor): tensor.detach().clone() for tensor in tensors})


def _has_state(value: Any) -> bool:
    return is_generator(value) or hasattr(value, "load_state_dict")


def with_state(name: str, initial: Any, state: Mapping[str, Any]) -> Any:
    """Return the variable whose `state_of` was stored. A container or an array is filled, for its other holders."""
    stored = copied(state)["value"]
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
    elif is_tensor(initial) and is_tensor(stored) and initial.device.type != "cpu":
        return stored.to(initial.device)
    else:
        return stored
    return initial


def _is_own_like(array: np.ndarray, other: Any) -> bool:
    is_alike = type(other) is type(array) and (other.shape, other.dtype) == (array.shape, array.dtype)
    return is_alike and array.flags.owndata and array.flags.writeable


def place_of(code: CodeType, line: int) -> str:
    """Return the line of a loop as messages name it, with its call of the run, which an edit does not move."""
    call = LOOP_CALL.search(linecache.getline(code.co_filename, line))
    function = "" if code.co_name == "<module>" else f", in {code.co_name}()"
    return f"line {line} of {Path(code.co_filename).name}{function}" + (f", which has {call[0]})" if call else "")


def pasted_lines(name: str, place: str, code: CodeType) -> int:
    """Return how often the file of a `place_of` restores a variable. It is that of `code`, or of an imported module."""
    files = (inspect.getattr_static(each, "__file__", "") for each in [*sys.modules.values()])
    own = (file for file in files if isinstance(file, str) and f" of {Path(file).name}," in f"{place},")
    source = "".join(line for file in {code.co_filename, *own} for line in linecache.getlines(file))
    return len(re.findall(rf"(?m)^[^#\n]*\.restored\(.{re.escape(name)}['\"]", source))


def remedy(places: Mapping[VariableKey, str], unbound: Collection[str], unsaveable: Iterable[VariableKey] = ()) -> str:
    """Return the lines to paste for these variables, given the place of each one's loop."""
    lines: dict[str, list[str]] = {}
    missing = [*dict.fromkeys(key.name for key in unsaveable)]
    for key, place in sorted(places.items(), key=lambda item: -int(item[1].split()[1])):  # a paste moves later lines
        if key.name not in missing:
            run = call[1] if (call := LOOP_CALL.search(place)) else "run"
            initial = None if key.name in unbound else key.name
            lines.setdefault(place, []).append(f'{key.name} = {run}.restored("{key.name}", {initial})')
    advice = [f"Paste this directly above {place}:\n    {'; '.join(each)}\n" for place, each in lines.items()]
    if missing:
        instead = "keep plain values in run.values instead, compute them from run.step, or give Run an object's vars()"
        advice.append(f"A checkpoint cannot hold {', '.join(missing)}; {instead}.\n")
    return "".join(advice)
