"""Selection between compiled code and the pure-Python fallback, controlled by HPCDIST_COMPILED.

If the variable is unset, compiled code is used when it can be loaded. 0 disables compiled code and 1 requires it.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TypeVar

from hpcdist.kernels.machine_code import code_of

SWITCH = "HPCDIST_COMPILED"
COST = "a small all-reduce takes several times as long in plain Python"

T = TypeVar("T")


def remedy(numba: bool) -> str:
    """Return advice for enabling compiled code, given whether Numba is installed."""
    return f"unset {SWITCH}" if numba else "pip install 'hpcdist[fast]'"


def compiled_function(module: str, name: str) -> Callable[..., int] | None:
    """Return the compiled function `name` of `hpcdist.<module>`, or None if it is disabled or fails to load.

    Use this for optional speed-ups that have a NumPy fallback. It does not raise, even with HPCDIST_COMPILED=1.
    """
    return compiled_or_none(lambda: code_of(module, name).call)[0]


def compiled_or_none(load: Callable[[], T]) -> tuple[T | None, str | None]:
    """Call `load` to load compiled code, unless HPCDIST_COMPILED disables it.

    Errors are returned instead of raised, so that ranks can exchange them and all raise the same one.

    Returns:
        A pair (result, error). `result` is the return value of `load`, or None if loading is disabled or failed.
        `error` is a message if HPCDIST_COMPILED is invalid, or is 1 and loading failed; otherwise it is None.
    """
    wanted = os.environ.get(SWITCH, "")
    if wanted not in ("", "0", "1"):
        return None, f"{SWITCH} must be 0 or 1, not {wanted!r}"
    if wanted == "0":
        return None, None
    try:
        return load(), None
    except Exception as error:  # a broken installation can raise OSError, SystemError, AttributeError and more
        message = f"{SWITCH}=1, but there is no compiled code: {type(error).__name__}: {error}; install hpcdist[fast]"
        return None, message if wanted == "1" else None
