"""The record through which compiled code reaches a communicator's engine. It is apart so that it loads no NumPy."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple


class EngineHooks(NamedTuple):
    """The compiled engine, `Executor.finish`, and the program that only checks that all ranks make the same call."""

    engine: Any
    finish: Callable[[int, object], bool]
    bare_check: Any
