"""The place in a client's code from which a program was called, for error messages."""

from __future__ import annotations

import linecache
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from types import CodeType, FrameType

LINES = 8  # maximum number of client stack frames kept for error messages
PACKAGE_FOLDER = str(Path(__file__).parent)
Line = tuple[CodeType, int] | str  # a stack frame: its code and line number, or its text if it is of another process


def stack(until: Callable[..., object]) -> list[Line]:
    """Return the user's current call stack below the function `until`, innermost frame last.

    Frames inside the controller package are skipped, and only the innermost `LINES` frames are kept. The stack begins
    at the top level of a script or a notebook cell, without the frames of the kernel that runs it.
    """
    found: list[Line] = []
    frame: FrameType | None = sys._getframe(1)
    while frame and len(found) < LINES and frame.f_code is not until.__code__:
        if not frame.f_code.co_filename.startswith(PACKAGE_FOLDER):
            found.append((frame.f_code, frame.f_lineno))
        frame = None if frame.f_code.co_name == "<module>" else frame.f_back
    return found[::-1]


def formatted(lines: Iterable[Line]) -> str:
    """Format stack frames as in a traceback."""

    def text(code: CodeType, line: int) -> str:
        source = linecache.getline(code.co_filename, line).strip()
        return f'  File "{code.co_filename}", line {line}, in {code.co_name}\n    {source}\n'

    return "".join(each if isinstance(each, str) else text(*each) for each in lines)
