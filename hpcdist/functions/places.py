"""Find the innermost line of the user's own code on a stack. This module does not need MPI."""

from __future__ import annotations

import os
import sysconfig
import traceback
from collections.abc import Iterable
from functools import cache
from types import FrameType

from hpcdist.util.paths import PACKAGE, GivenPath

_EXPLICIT = os.path.join(PACKAGE, "explicit.py")
_INSTALLED = ("site-packages", "dist-packages")


@cache
def is_users_file(file: str) -> bool:
    """Return whether `file` is not part of Python, an installed package or hpcdist. `hpcdist.explicit` counts too."""
    if file == _EXPLICIT:
        return True
    is_library = file.startswith((PACKAGE + os.sep, sysconfig.get_path("stdlib") + os.sep))
    return file.endswith(".py") and not is_library and {*file.split(os.sep)}.isdisjoint(_INSTALLED)


def place_in(frame: FrameType | None) -> str:
    """Return "FILE:LINE" of the user's innermost code on the stack that ends in `frame`, or ""."""
    return _first_place(traceback.walk_stack(frame)) if frame else ""


def place_of(error: BaseException) -> str:
    """Return "FILE:LINE" of the user's innermost code through which `error` has passed, or ""."""
    return _first_place(reversed([*traceback.walk_tb(error.__traceback__)]))


def _first_place(lines: Iterable[tuple[FrameType, int]]) -> str:
    for frame, line in lines:
        if is_users_file(file := frame.f_code.co_filename):
            return f"{shortened(file)}:{line}"
    return ""


@cache
def shortened(file: str) -> str:
    """Return the path of a file as the user would write it."""
    if file == _EXPLICIT:
        return "hpcdist/explicit.py"
    relative = os.path.relpath(file, GivenPath())
    return file if relative.startswith(os.pardir) else relative
