"""Messages for the mistakes that shape inference reveals, each with the advice that fits it."""

from __future__ import annotations

import traceback
from collections.abc import Sequence
from typing import Any

from hpcdist.controller.call_sites import PACKAGE_FOLDER

_LIKE = "supply a function for shape inference with @sharded(like=...)."


def failed_on_zeros(name: str, inputs: Sequence[Any], error: Exception) -> str:
    """Return the message for a function that raised `error` when it was called on zeros of the shapes of `inputs`."""
    frames = [
        each for each in traceback.extract_tb(error.__traceback__) if not each.filename.startswith(PACKAGE_FOLDER)
    ]
    where = "".join(traceback.format_list(frames[:1]))
    given = ", ".join(map(_described, inputs))
    message = f"{name} was called with zeros to infer its output shapes, and failed for {given}: {error!r}."
    if isinstance(error, ImportError):
        message += f" If the module is installed only on the hosts, {_LIKE}"
    elif "cupy" in f"{error} {[each.filename for each in frames]}".lower():
        message += f" If the function needs CuPy arrays, {_LIKE}"
    elif not isinstance(error, (NameError, AttributeError, TypeError)):  # no values could cause these
        message += f" If the function works on your data, {_LIKE}"
    return f"{message}\n{where}".rstrip()


def unexpected_output(found: Any, traced: Any, summed: bool) -> str:
    """Return the message for an output whose shape or dtype differs from the inferred one."""
    message = f"the function returned {_described(found)}, but tracing it on zeros gave {_described(traced)}."
    if (found.shape[1:], found.dtype) == (traced.shape[1:], traced.dtype) and not summed:
        return f"{message} If the number of rows depends on the data, as in a filter, use @sharded(sized=False)."
    return f"{message} Return the same shape and dtype for any values, or {_LIKE}"


def _described(array: Any) -> str:
    return f"{array.dtype}{list(array.shape)}"
