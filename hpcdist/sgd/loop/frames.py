"""Read the variables of the program's running frames, and the names in their bytecode."""

from __future__ import annotations

import ast
import dis
import inspect
import sys
from collections.abc import Collection, Iterator, Mapping
from functools import cache
from itertools import chain
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from hpcdist.sgd.loop.syntax import loop_at

FOLDER = str(Path(__file__).parent)


def callers() -> Iterator[FrameType]:
    """Yield the frames of this thread, from the innermost that is not in this package."""
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        if not frame.f_code.co_filename.startswith(FOLDER):
            yield frame


def loop_frame() -> FrameType:
    """Return the frame that draws from the run's iterator."""
    return next(each for each in callers() if not each.f_code.co_flags & inspect.CO_GENERATOR)


def iterates_directly(frame: FrameType) -> bool:
    """Return whether the frame is at a `for` statement that has nothing around `run.enumerate()`."""
    match loop_at(frame.f_code, frame.f_lineno):
        case ast.For(iter=ast.Call(ast.Attribute(_, "enumerate"))):
            return True
    return False


class Deliveries:
    """Counts the batches that the body of the inner loop receives, as changes of its `for` statement's variables."""

    def __init__(self) -> None:
        self._count = 0
        self._latest: list[int] = []

    def count(self) -> int:
        """Look at the variables, and return how often they have changed."""
        frames = (each for each in callers() if not each.f_code.co_flags & inspect.CO_GENERATOR)
        for frame in frames:
            if loop := loop_at(frame.f_code, frame.f_lineno):
                variables = variables_of(frame)
                names = (each.id for each in ast.walk(loop.target) if isinstance(each, ast.Name))
                present = [id(variables[name]) for name in names if name in variables]
                self._count += present != self._latest
                self._latest = present
                break
        return self._count


def variables_of(frame: FrameType) -> dict[str, Any]:
    """Return the variables that a frame can see."""
    return {**frame.f_globals, **locals_of(frame)}


def holders_of(objects: Collection[int]) -> dict[str, int]:
    """Return the loop's variables that refer to one of `objects`, which are given by their IDs, and that ID."""
    frame = loop_frame()
    used = names_between(frame.f_code, frame.f_lineno, sys.maxsize)
    return {name: id(value) for name, value in variables_of(frame).items() if id(value) in objects and name in used}


def reassigned(code: CodeType, holders: Mapping[str, int]) -> list[str]:
    """Return those `holders` in the function `code` that now refer to another object."""
    variables = variables_in(code)
    return [name for name, held in holders.items() if name in variables and id(variables[name]) != held]


def running_frames() -> dict[CodeType, dict[str, Any]]:
    """Return the variables of each function that is running in this thread."""
    return {frame.f_code: variables_of(frame) for frame in callers()}


def variables_in(code: CodeType) -> dict[str, Any]:
    """Return the variables of the innermost frame that runs `code`, if there is one."""
    return next((variables_of(frame) for frame in callers() if frame.f_code is code), {})


def own_names(code: CodeType) -> set[str]:
    """Return the local variables of a function, also those that inner functions use."""
    return {*code.co_varnames, *code.co_cellvars}


def names_between(code: CodeType, first: int, last: int) -> set[str]:
    """Return the names that these lines of `code` use."""
    lines = ((getattr(each.positions, "lineno", None) or 0, each) for each in dis.get_instructions(code))
    used = (each.argval for line, each in lines if first <= line <= last and each.opname != "LOAD_CONST")
    names = (each if isinstance(each, tuple) else [each] for each in used)
    return {name for name in chain.from_iterable(names) if isinstance(name, str)}


@cache
def stored_names(code: CodeType, first: int) -> set[object]:
    """Return the variables and attributes that `code` assigns from the line `first` on."""
    stores = (each for each in dis.get_instructions(code) if each.opname.startswith("STORE") and each.positions)
    return {each.argval for each in stores if (getattr(each.positions, "lineno", None) or 0) >= first}


def locals_of(frame: FrameType) -> dict[str, Any]:
    """Return a frame's variables. Before Python 3.13, it caches them in a dict, which would keep them alive."""
    variables = dict(frame.f_locals)
    is_only_a_cache = frame.f_code.co_flags & inspect.CO_OPTIMIZED and sys.version_info < (3, 13)
    if is_only_a_cache and not _has_kept_locals(frame):
        frame.f_locals.clear()
    return variables


def _has_kept_locals(frame: FrameType) -> bool:
    """Return whether the program holds the result of `locals()`: its dict has more references than this function's."""
    return sys.getrefcount(frame.f_locals) > sys.getrefcount(sys._getframe().f_locals)


@cache
def loop_targets(code: CodeType, first: int) -> set[str]:
    """Return the variables that the `for` statements of `code` assign from the line `first` on."""
    targets: set[str] = set()
    pending = 0  # values that the latest FOR_ITER has left to be stored
    for each in dis.get_instructions(code):
        if each.opname == "FOR_ITER":
            pending = int((getattr(each.positions, "lineno", None) or first) >= first)
        elif pending and each.opname.startswith("UNPACK"):
            count = each.arg or 0
            pending += count - 1 if each.opname == "UNPACK_SEQUENCE" else count % 256 + count // 256
        elif pending and each.opname.startswith("STORE"):
            names = [each.argval] if isinstance(each.argval, str) else each.argval or [""]
            stored = names[: min(pending, each.opname.count("STORE"))]  # one instruction may also load a variable
            targets.update(stored)
            pending -= len(stored)
    return targets


@cache
def accumulators(code: CodeType) -> set[object]:
    """Return the names on the lines of `code` that have `+=`. Such a counter only resembles the run's position."""
    lines = [(each.positions and each.positions.lineno, each) for each in dis.get_instructions(code)]
    adding = {line for line, each in lines if each.argrepr == "+="}
    return {each.argval for line, each in lines if line in adding and isinstance(each.argval, str)}
