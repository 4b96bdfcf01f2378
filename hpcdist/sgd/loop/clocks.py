"""Recognise the variables that hold a reading of a clock. A resume should not restore those."""

from __future__ import annotations

import ast
import math
import re
import time
from collections.abc import Iterable
from datetime import datetime
from functools import cache
from itertools import product

from hpcdist.sgd.loop.syntax import tree_of

RELATIVE_CLOCKS = (time.perf_counter, time.monotonic, time.process_time)
CLOCK_NAME = re.compile(r"time|clock|perf_counter|monotonic|now", re.IGNORECASE)
NANOSECOND = 1e-9


class Clocks:
    """The readings that the clocks have given since this object was created."""

    def __init__(self) -> None:
        self._began = {clock: math.floor(clock()) for clock in (time.time, *RELATIVE_CLOCKS)}

    def is_reading(self, value: object, names: Iterable[object], files: Iterable[str]) -> bool:
        """Return whether `value` is a date, or such a reading in seconds or nanoseconds.

        The relative clocks begin near 0, where scores, rates and counters are too. So one of the source `files` must
        also assign a clock's result to one of the value's `names`.
        """
        if not isinstance(value, int | float):
            return isinstance(value, datetime)
        seconds = (value, value * NANOSECOND)
        clocks = [clock for clock, began in self._began.items() if any(began <= each <= clock() for each in seconds)]
        if time.time in clocks:
            return True
        return bool(clocks) and any(name in _assigned_from_clocks(file) for name, file in product(names, files))


@cache
def _assigned_from_clocks(file: str) -> set[str]:
    """Return the variables, attributes and keys to which a file assigns the result of a clock, or a copy of one."""
    pairs: list[tuple[ast.expr, ast.expr]] = []
    for node in ast.walk(tree_of(file)):
        if isinstance(node, ast.Assign | ast.AnnAssign) and node.value:
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                values = getattr(node.value, "elts", [node.value])
                pairs += zip(getattr(target, "elts", [target]), values, strict=False)
    readings = {_name(target) for target, value in pairs if _is_clock_call(value)}
    return readings | {_name(target) for target, value in pairs if _name(value) in readings - {""}}


def _is_clock_call(node: ast.expr) -> bool:
    return isinstance(node, ast.Call) and not node.args and bool(CLOCK_NAME.search(_name(node.func)))


def _name(node: ast.expr) -> str:
    match node:
        case ast.Name(name) | ast.Attribute(_, name) | ast.Subscript(_, ast.Constant(str(name))):
            return name
        case ast.Subscript(owner):
            return _name(owner)
    return ""
