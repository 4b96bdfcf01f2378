"""Load the C extensions, unless HPCDIST_COMPILED=0. With HPCDIST_COMPILED=1, their absence is an error."""

from __future__ import annotations

import logging
import os
from functools import cache
from importlib import import_module
from typing import Any, NamedTuple

SWITCH = "HPCDIST_COMPILED"
COST = "small collectives take several times as long in plain Python, and ordinary arrays cannot use shared memory"
REBUILD = "install a C compiler and Python's headers, then reinstall hpcdist with pip install --force-reinstall"
ENGINE, LOOPS = "_engine", "_loops"  # the collectives; the loops of codecs, experts and averages


class Loaded(NamedTuple):
    """The result of `load`.

    Attributes:
        module: The extension, or None if it is disabled or missing.
        error: Why HPCDIST_COMPILED cannot be satisfied, if so. It is not raised, so that all ranks can raise it.
    """

    module: Any
    error: str | None = None


def load(name: str) -> Loaded:
    """Import the extension `name`. If it is missing and HPCDIST_COMPILED is unset, log the consequence once."""
    wanted = os.environ.get(SWITCH, "")
    if wanted not in ("", "0", "1"):
        return Loaded(None, f"{SWITCH} must be 0 or 1, not {wanted!r}")
    if wanted == "0":
        return Loaded(None)
    try:
        return Loaded(import_module(f"{__package__}.{name}"))
    except ImportError as error:
        if wanted == "1":
            return Loaded(None, f"{SWITCH}=1, but there is no compiled code: {error}; {REBUILD}")
    _warn_once()
    return Loaded(None)


def remedy() -> str:
    """Return advice for enabling compiled code."""
    return f"unset {SWITCH}" if os.environ.get(SWITCH) == "0" else REBUILD


@cache
def _warn_once() -> None:
    if all(os.environ.get(name, "0") == "0" for name in ("PMIX_RANK", "PMI_RANK")):
        logging.getLogger(__name__).warning(
            "hpcdist: the C extension was not built, so %s; %s, or set %s=0 to accept this", COST, REBUILD, SWITCH
        )
