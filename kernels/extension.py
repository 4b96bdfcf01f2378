"""Load the C extensions, unless HPCDIST_COMPILED=0. With HPCDIST_COMPILED=1, their absence is an error."""

from __future__ import annotations

import logging
import os
import sys
from importlib import import_module
from typing import Any, NamedTuple

from hpcdist.util.notes import log_once

logger = logging.getLogger(__name__)

SWITCH = "HPCDIST_COMPILED"
COST = "small collectives take several times as long in plain Python, and ordinary arrays cannot use shared memory"
# pip's cache may hold a wheel without the extensions. The switch makes a failed build show the compiler's errors.
REINSTALL = f"{SWITCH}=1 pip install --force-reinstall --no-cache-dir --no-deps ."
REBUILD = f"install a C compiler and Python's headers, then run `{REINSTALL}` in hpcdist's source directory"
RELINK = f"load the module of the compiler that built it, or run `{REINSTALL}` in hpcdist's source directory"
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
    if getattr(sys.flags, "gil", None) == 0:
        return Loaded(None, f"the C extensions need the GIL, which is forced off; unset PYTHON_GIL, or set {SWITCH}=0")
    try:
        return Loaded(import_module(f"{__package__}.{name}"))
    except ImportError:
        if wanted == "1":
            return Loaded(None, f"{SWITCH}=1, but there is no compiled code: {cause(name)}; {remedy(name)}")
    if all(os.environ.get(variable, "0") == "0" for variable in ("PMIX_RANK", "PMI_RANK")):
        log_once(logger, f"hpcdist: {cause(name)}, so {COST}; {remedy(name)}, or set {SWITCH}=0 to accept this")
    return Loaded(None)


def cause(name: str = ENGINE) -> str:
    """Return why `load` did not return the extension `name`."""
    if os.environ.get(SWITCH) == "0":
        return f"{SWITCH}=0"
    error = _loader_error(name)
    return f"the C extension cannot be loaded ({error})" if error else "the C extension was not built"


def remedy(name: str = ENGINE) -> str:
    """Return advice for enabling the extension `name`."""
    if os.environ.get(SWITCH) == "0":
        return f"unset {SWITCH}"
    return RELINK if _loader_error(name) else REBUILD


def _loader_error(name: str) -> str | None:
    """Return the error of an extension that exists but does not load, for example for lack of a runtime library."""
    try:
        import_module(f"{__package__}.{name}")
    except ImportError as error:
        return None if isinstance(error, ModuleNotFoundError) else str(error)
    return None
