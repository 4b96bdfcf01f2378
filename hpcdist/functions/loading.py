"""Load a user's all-reduce function, which is named as explicit:FILE.py:FUNCTION. This module does not need MPI."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from hpcdist.algorithms.custom import EXPLICIT, is_supported
from hpcdist.util.sizes import plural
from hpcdist.util.user_code import load_function

Function = Callable[[Any, Any], Any]  # of (comm, buffer)

HOW_TO_BE_LOSSY = "if it loses digits on purpose, set FUNCTION.lossy = True in its file"


def load_own_function(name: str) -> Function:
    """Execute the file of explicit:FILE.py:FUNCTION, unless it has already run, and return the function.

    Raises:
        ValueError: If the function cannot be loaded, or does not take a communicator and a buffer.
    """
    try:
        function = load_function(name.removeprefix(EXPLICIT))
    except SystemExit:
        raise ValueError(f"{name}: the file exits as it is imported; guard its main program by __name__") from None
    signature = inspect.signature(function)
    try:
        signature.bind("comm", "buffer")
    except TypeError:
        raise ValueError(f"{name} must be a function of (comm, buffer), not of {signature}") from None
    return function


def why_unsupported(name: str, size: int) -> str:
    """Return the reason if a user's function declares its rank counts, and `size` is not among them, or else ""."""
    if is_supported(load_own_function(name), size):
        return ""
    return f"{name} does not support {plural(size, 'rank')}, as it declares with @supports"


def is_lossy(name: str) -> bool:
    """Return whether a user's function declares that it loses digits on purpose."""
    return getattr(load_own_function(name), "lossy", False) is True
